"""The site that scripts/book builds from the documents: its links, its diagrams and its search."""

import html
import re
import subprocess
import sys
from pathlib import Path

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

ROOT = Path(__file__).parents[2]
TOOLS_ARE_MISSING = 3


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    done = subprocess.run([sys.executable, ROOT / "scripts/book", folder], capture_output=True, text=True)
    if done.returncode == TOOLS_ARE_MISSING:
        pytest.skip(done.stderr)
    assert done.returncode == 0 and " WARN " not in done.stderr, done.stderr
    return folder


@pytest.fixture
def browser(driver):
    yield driver
    # The tests of the web UI share the browser, and fail if its console has errors.
    driver.get("about:blank")
    driver.get_log("browser")


def test_links_lead_to_pages_and_headings_of_the_site(site):
    pages = {page: page.read_text() for page in site.rglob("*.html")}
    broken = []
    for page, text in pages.items():
        content = text.partition("<main>")[2].partition("</main>")[0]
        for path, anchor in re.findall(r'<(?:a|img) [^>]*?(?:href|src)="([^":#]*)(?:#([^"]*))?"', content):
            target = (page.parent / path).resolve() if path else page
            if not target.is_file() or anchor and f'id="{anchor}"' not in pages[target]:
                broken.append(f"{page.relative_to(site)} links to {path}#{anchor}")
    assert len(pages) > 40 and broken == []


def test_all_diagrams_are_valid(site, browser):
    pattern = re.compile(r'<pre class="mermaid">(.*?)</pre>', re.S)
    diagrams = [(page.name, html.unescape(text)) for page in site.rglob("*.html") for text in pattern.findall(page.read_text())]
    browser.get((site / "docs/guides/streams.html").as_uri())
    WebDriverWait(browser, 60).until(lambda _: browser.find_elements(By.CSS_SELECTOR, ".mermaid svg .node"))
    render = "mermaid.render('test', arguments[0]).then(({svg}) => arguments[1](svg), (error) => arguments[1](error.message))"
    results = [(page, browser.execute_async_script(render, text)) for page, text in diagrams]
    # Mermaid reads labels as Markdown, and replaces one such as "1. publish" by a complaint.
    errors = [(page, result[:200]) for page, result in results if not result.startswith("<svg") or "Unsupported markdown" in result]
    assert len(diagrams) > 10 and errors == []


@pytest.mark.parametrize(("words", "guide"), [("outbox", "patterns"), ("dead letter", "dead-letters")])
def test_the_search_finds_the_guide_first(site, browser, words, guide):
    browser.get((site / "index.html").as_uri() + f"?search={words}")
    first = WebDriverWait(browser, 60).until(lambda _: browser.find_element(By.CSS_SELECTOR, 'li a[href*="?highlight"]'))
    assert f"/guides/{guide}.html" in first.get_attribute("href")


def test_a_page_has_no_script_error_and_unfolds_only_its_section(site, browser):
    browser.get((site / "docs/tutorials/routing.html").as_uri())
    WebDriverWait(browser, 60).until(lambda _: browser.find_elements(By.CSS_SELECTOR, ".mermaid svg .node"))
    assert [entry for entry in browser.get_log("browser") if entry["source"] == "javascript"] == []
    links = "return [...document.querySelectorAll('#mdbook-sidebar a[href]')].filter((link) => link.offsetParent).length"
    assert 5 < browser.execute_script(links) < 20
