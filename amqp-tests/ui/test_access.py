"""Accessibility: keyboard, screen reader and phone."""

import pika
import pytest
from selenium.webdriver.common.keys import Keys

from test_modules import call

# Accessibility problems that a script can detect.
FAULTS = r"""
const faults = [];
const say = (what, node) => faults.push(`${what}: ${node.outerHTML.slice(0, 160)}`);
const textOf = (ids) => (ids || '').split(' ').map((id) => document.getElementById(id)?.innerText || '').join('').trim();
const nameOf = (node) => (node.getAttribute('aria-label') || textOf(node.getAttribute('aria-labelledby')) || [...(node.labels || [])].map((label) => label.innerText).join('') || node.innerText || node.querySelector?.('title')?.textContent || '').trim();
const isShown = (node) => node.checkVisibility({ checkOpacity: false, visibilityProperty: true });
for (const node of document.querySelectorAll('button, a[href], input, select, textarea, [role=img], [role=region], [role=group], dialog, nav')) if (isShown(node) && !nameOf(node)) say('no name', node);
for (const node of document.querySelectorAll('[id]')) if (document.querySelectorAll(`[id="${CSS.escape(node.id)}"]`).length > 1) say('id twice', node);
for (const name of ['aria-labelledby', 'aria-describedby', 'aria-controls', 'for']) for (const node of document.querySelectorAll(`[${name}]`)) for (const id of node.getAttribute(name).split(' ')) if (!document.getElementById(id)) say(`${name} names nothing`, node);
for (const node of document.querySelectorAll('[tabindex]')) if (Number(node.getAttribute('tabindex')) > 0) say('tabindex', node);
for (const node of document.querySelectorAll('th')) if (!node.scope) say('header without scope', node);
for (const node of document.querySelectorAll('table:not([role=presentation])')) if (!node.caption) say('table without caption', node);
for (const tag of ['main', 'header.head', 'nav']) if (!document.querySelector(tag)) faults.push(`no ${tag}`);
if (document.querySelectorAll('h1').length !== 1) faults.push('not one h1');
if (!document.documentElement.lang || !document.title) faults.push('no language or title');
const channel = (value) => { const part = value / 255; return part <= 0.03928 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4; };
const canvas = document.createElement('canvas').getContext('2d', { willReadFrequently: true });
const rgba = (color) => { canvas.clearRect(0, 0, 1, 1); canvas.fillStyle = color; canvas.fillRect(0, 0, 1, 1); return canvas.getImageData(0, 0, 1, 1).data; };
const luminance = ([r, g, b]) => 0.2126 * channel(r) + 0.7152 * channel(g) + 0.0722 * channel(b);
const behind = (node) => { for (let at = node; at; at = at.parentElement) { const color = rgba(getComputedStyle(at).backgroundColor); if (color[3] > 250) return color; } return [255, 255, 255]; };
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
    const node = walker.currentNode.parentElement;
    if (!walker.currentNode.data.trim() || !isShown(node) || node.closest('svg, option, :disabled, .quiet, .zero, [aria-pressed=false]')) continue;
    const [x, y] = [luminance(rgba(getComputedStyle(node).color)), luminance(behind(node))];
    const contrast = (Math.max(x, y) + 0.05) / (Math.min(x, y) + 0.05);
    if (contrast < 4.5) say(`contrast ${contrast.toFixed(2)}`, node);
}
return faults;
"""
SCROLLING_TABLES = "return [...document.querySelectorAll('main .table')].filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.ariaLabel)"


@pytest.fixture
def pages(screen, api, channel, queue):
    """The segments and query of every page in `pages.js`, with objects that give them content."""
    channel.confirm_delivery()
    channel.queue_bind(queue, "amq.topic", "orders.#")
    channel.basic_publish("", queue, b"x", pika.BasicProperties(message_id=queue))
    api("POST", "queues", "/", queue, "messages", "delete", body={"filter": {}, "dry_run": True})
    channel.basic_consume(queue, lambda *_: None)
    details = screen.until(lambda: api("GET", "queues", "/", queue).get("consumer_details"), "the consumer")[0]["channel_details"]
    names = {"connections": details["connection_name"], "channels": details["name"], "exchanges": "amq.topic", "queues": queue, "cluster": details["node"], "vhosts": "/", "users": "guest"}
    screen.until(lambda: all(api("GET", kind, names[kind]) for kind in ("connections", "channels")), "the channel")
    fill = lambda at: [names[at[0]] if part == ":name" else part.replace(":vhost", "/") for part in at]
    return [(fill(at), f"?id={queue}" if at == ["find"] else "") for at in call(screen, "pages.js", "m.PAGES.map((page) => page.at)")]


@pytest.mark.parametrize(("width", "colours"), [(1280, "light"), (1280, "dark"), (390, "light")])
def test_every_page_fits_is_accessible_and_logs_no_errors(screen, pages, width, colours):
    def check(place):
        screen.wait_without("Loading…")
        assert screen.texts("main [role=alert]") == [], place
        assert screen.run(FAULTS) == [], place
        assert screen.run("return document.documentElement.scrollWidth") <= width, place
        assert width > 390 or screen.run(SCROLLING_TABLES) == [], place
        # The browser requests favicon.ico for the image that `forget` opens, not for a page.
        assert [entry for entry in screen.driver.get_log("browser") if entry["level"] == "SEVERE" and "/favicon.ico" not in entry["message"]] == [], place

    screen.size(width, 800)
    screen.colours(colours)
    for segments, query in pages:
        screen.open(*segments, query=query)
        check(segments)
        for tab in screen.all("[role=tab]")[1:]:
            tab.click()
            check([*segments, tab.text])
    screen.click("Search (Ctrl K)")
    check("search")
    screen.forget()
    assert screen.run("return document.documentElement.scrollWidth") <= width, "login"


def test_dialogs_have_names_and_contrast_too(screen):
    screen.open("queues")
    screen.click("Declare a queue")
    screen.click("Add an argument")
    assert screen.run(FAULTS) == []
    screen.press(Keys.ESCAPE)
    screen.closed()


def test_on_a_phone_the_menu_opens_and_closes(screen):
    screen.size(390, 844)
    assert not screen.one("nav.side").is_displayed()
    menu = screen.button("Menu")
    assert menu.get_attribute("aria-expanded") == "false"
    menu.click()
    screen.until(lambda: screen.one("nav.side").is_displayed())
    screen.shown("//nav//a[.//span='Queues']", "Queues").click()
    screen.until(lambda: screen.run("return document.querySelector('main h1').innerText") == "Queues")
    assert not screen.one("nav.side").is_displayed()


def test_everything_works_with_the_keyboard(fresh, api, unique):
    name = unique()
    assert fresh.run("return document.activeElement.id") == "login-user"
    fresh.press("guest", Keys.TAB, "guest", Keys.ENTER)
    fresh.until(lambda: fresh.run("return document.querySelector('main h1')?.innerText") == "Overview")
    fresh.run("document.activeElement.blur()")
    fresh.press(Keys.TAB)
    assert fresh.focused() == "Skip to content"
    assert fresh.run("return getComputedStyle(document.activeElement).outlineStyle") == "solid", "the focus is visible"
    fresh.press(Keys.ENTER)
    assert fresh.run("return document.activeElement.tagName") == "H1"

    fresh.press("/")  # this page has no filter
    fresh.run("document.querySelector('nav.side a').focus()")
    fresh.until(lambda: "Queues" in fresh.focused() or fresh.press(Keys.TAB))
    fresh.press(Keys.ENTER)
    fresh.until(lambda: fresh.run("return document.activeElement.innerText") == "Queues", "the title to have the focus")
    fresh.tab_to("Declare a queue")
    fresh.press(Keys.ENTER)
    fresh.until(lambda: fresh.all("dialog[open]"))
    for _ in range(30):  # the focus stays in the dialog
        fresh.press(Keys.TAB)
        assert fresh.run("return document.activeElement === document.body || document.activeElement.closest('dialog') !== null")
    fresh.press(Keys.ESCAPE)
    fresh.closed()
    assert fresh.focused() == "Declare a queue", "the focus returns to the button"
    fresh.press(Keys.ENTER)
    fresh.until(lambda: fresh.all("dialog[open]"))
    fresh.run("document.querySelector('dialog [name=name]').focus()")
    fresh.press(name, Keys.ENTER)
    fresh.closed()
    fresh.until(lambda: fresh.run("return document.activeElement.innerText") == name, "the title to have the focus")
    fresh.until(lambda: fresh.run("return document.activeElement.id") == "tab-overview" or fresh.press(Keys.TAB), "the tabs")
    fresh.press(Keys.ARROW_RIGHT)
    fresh.until(lambda: "tab=messages" in fresh.driver.current_url)
    assert fresh.focused() == "Messages"
    api("DELETE", "queues", "/", name)


def test_a_key_focuses_the_filter(screen):
    screen.open("queues")
    screen.press("/")
    assert screen.focused() == "Filter queues by name"


def test_a_refresh_keeps_focus_and_selection(screen, shared_queue):
    screen.open("queues", query=f"?name={shared_queue}")
    screen.row(shared_queue)
    before = "performance.getEntriesByType('resource').filter((one) => one.name.includes('/api/queues')).length"
    screen.field(f"Select {shared_queue}").click()
    seen = screen.run(f"return {before}")
    screen.until(lambda: screen.run(f"return {before}") > seen + 1, "two refreshes")
    assert screen.focused() == f"Select {shared_queue}"
    assert screen.field(f"Select {shared_queue}").is_selected()


def test_a_failed_refresh_keeps_the_focus(screen):
    screen.open("definitions")
    screen.run("document.getElementById('definitions-file').focus()")
    screen.run("window.fetched = window.fetch; window.fetch = () => Promise.reject(new TypeError('cut off by a test'))")
    screen.wait_for("Refresh failed: the broker is not responding")
    assert screen.run("return document.activeElement.id") == "definitions-file"
    screen.run("window.fetch = window.fetched")
    screen.wait_without("Refresh failed")
    assert screen.run("return document.activeElement.id") == "definitions-file"


def test_an_error_contains_the_reason(screen, unique):
    screen.open("queues", "/", unique("missing"))
    screen.until(lambda: screen.all("main [role=alert]"), "an alert")
    assert "404" in screen.one("main [role=alert]").text or "GET /api/queues/" in screen.one("main [role=alert]").text
