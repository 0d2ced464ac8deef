"""The overview: live rates, charts, refreshing and colours."""

import time

# Other tests use the broker, so its totals are removed from the responses.
PRETEND_UNUSED = """
const original = window.fetch;
window.fetch = async (address, options) => {
    const response = await original(address, options);
    if (!String(address).startsWith('api/overview')) return response;
    const overview = { ...(await response.json()), object_totals: {}, message_stats: {} };
    return new Response(JSON.stringify(overview), { status: 200 });
};
"""


def requests(screen):
    return screen.run("return performance.getEntriesByType('resource').filter((entry) => entry.name.includes('/api/overview')).length")


def test_rates_and_depth_change_while_messages_flow(screen, queue, traffic):
    screen.open()
    traffic(queue)
    screen.until(lambda: screen.tile("Publish") != "0/s", "a rate")
    depth = screen.tile("Ready")
    screen.until(lambda: screen.tile("Ready") != depth, "another depth")
    label = lambda: screen.one("figure.chart svg").get_attribute("aria-label")
    assert label().startswith("Message rates: Publish ")
    screen.until(lambda: "Publish 0/s" not in label(), "the rate in the chart")
    screen.until(lambda: queue in screen.one("section[aria-label='Busiest queues']").text, "the queue among the busiest")


def test_charts_draw_lines_and_are_read_with_the_keyboard(screen, queue, traffic):
    traffic(queue)
    screen.open()
    screen.until(lambda: screen.run("return [...document.querySelectorAll('figure.chart path')].some((path) => path.getAttribute('d').split('L').length > 3)"), "a line")
    chart = screen.one("figure.chart svg")
    screen.run("arguments[0].focus()", chart)
    screen.press("\ue012")  # arrow left
    screen.until(lambda: screen.run("return document.querySelector('figure.chart .tip:not([hidden])')?.innerText"), "a reading")


def test_a_line_of_a_chart_can_be_hidden(screen):
    screen.open()
    legend = screen.one(".legend button")
    assert legend.get_attribute("aria-pressed") == "true"
    legend.click()
    screen.until(lambda: screen.one(".legend button").get_attribute("aria-pressed") == "false")


def test_an_unused_broker_shows_a_program_that_connects_to_it(screen, api):
    screen.open()
    screen.run(PRETEND_UNUSED)
    screen.wait_for("Connect an application")
    assert screen.all("figure.chart") == []
    screen.click("Copy")
    screen.wait_for("Copied")
    program = screen.run("return document.getSelection().toString()")
    try:
        exec(program, {})
        queue = screen.until(lambda: api("GET", "queues", "/", "hello"), "the queue of the program")
        assert queue["durable"]
    finally:
        api("DELETE", "queues", "/", "hello")


def test_every_node_is_listed_with_its_state(screen, api):
    screen.open()
    for node in api("GET", "nodes"):
        assert "up" in screen.row(node["name"]).text


def test_refreshing_can_be_paused_and_resumed(screen):
    screen.open()
    before = requests(screen)
    screen.until(lambda: requests(screen) > before, "a refresh")
    screen.click("Pause automatic refresh")
    assert screen.button("Pause automatic refresh").get_attribute("aria-pressed") == "true"
    time.sleep(0.5)
    paused = requests(screen)
    time.sleep(1.6)
    assert requests(screen) == paused
    screen.click("Pause automatic refresh")
    screen.until(lambda: requests(screen) > paused, "a refresh")


def background(screen):
    return screen.run("return getComputedStyle(document.body).backgroundColor")


def test_dark_and_light_follow_the_system_and_the_switch(screen):
    light = background(screen)
    screen.colours("dark")
    dark = background(screen)
    assert dark != light
    screen.click("Theme: system setting")
    assert background(screen) == light, "the setting overrides the system"
    screen.click("Theme: light")
    assert background(screen) == dark
    screen.colours("light")
    assert background(screen) == dark
    screen.driver.refresh()
    screen.one("nav.side")
    assert background(screen) == dark, "the setting is stored"


def test_no_external_resources_are_loaded(screen):
    for page in ([], ["queues"], ["exchanges"], ["cluster"]):
        screen.open(*page)
    elsewhere = screen.run("return performance.getEntriesByType('resource').map((one) => one.name).filter((name) => !name.startsWith(location.origin))")
    assert elsewhere == []


def test_related_pages_are_tabs_of_one_entry_of_the_menu(screen):
    assert len(screen.all("nav.side a")) <= 12
    screen.open("connections")
    screen.shown("//nav[@aria-label='Related pages']/a[.='Channels']", "the tab").click()
    screen.one("main[data-page='channels']")
    assert screen.texts("nav.side a[aria-current] span:not(.count), nav.tabs a[aria-current]") == ["Connections", "Channels"]
