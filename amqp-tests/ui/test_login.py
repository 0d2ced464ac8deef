"""Login, logout and permissions."""

from selenium.webdriver.common.keys import Keys


def log_in(screen, user, password):
    screen.fill("User name", user)
    screen.fill("Password", password)
    screen.click("Log in")


def test_the_login_opens_the_overview(fresh):
    log_in(fresh, "guest", "guest")
    fresh.until(lambda: fresh.run("return document.activeElement !== null && document.querySelector('main h1')?.innerText === 'Overview'"))
    assert fresh.driver.title == "Overview – Warren"
    assert fresh.has("guest")


def test_a_wrong_password_is_rejected(fresh):
    log_in(fresh, "guest", "wrong")
    fresh.wait_for("Wrong user name or password")
    assert fresh.one("#login-note").get_attribute("role") == "alert"
    assert fresh.run("return document.activeElement.id") == "login-password"
    assert fresh.run("return sessionStorage.length") == 0


def test_the_password_is_only_stored_in_this_tab(fresh):
    log_in(fresh, "guest", "guest")
    fresh.one("nav.side")
    assert fresh.run("return sessionStorage.getItem('warren.authorization')").startswith("Basic ")
    assert "guest" not in fresh.driver.current_url
    assert "Basic" not in fresh.run("return JSON.stringify(localStorage) + document.cookie")
    addresses = fresh.run("return performance.getEntriesByType('resource').map((entry) => entry.name).join(' ')")
    assert "guest" not in addresses


def test_a_session_survives_a_reload_and_ends_with_logging_out(screen):
    screen.driver.refresh()
    screen.one("nav.side")
    screen.click("Log out")
    screen.one("#login-user")
    assert screen.run("return sessionStorage.length") == 0
    screen.driver.refresh()
    screen.one("#login-user")


def test_an_invalid_token_is_rejected(fresh):
    fresh.click("Use a token instead")
    fresh.fill("Token", "not.a.token")
    fresh.press(Keys.ENTER)
    fresh.wait_for("The token was rejected")


def test_a_deleted_user_returns_to_the_login(screen, api, unique):
    user = unique("user")
    api("PUT", "users", user, body={"password": "secret", "tags": "monitoring"})
    screen.enter(user, "secret")
    api("DELETE", "users", user)
    screen.wait_for("Your session is no longer valid")
    screen.one("#login-user")


def test_the_menu_depends_on_the_tags_of_the_user(screen, api, unique):
    user = unique("user")
    api("PUT", "users", user, body={"password": "secret", "tags": "management"})
    api("PUT", "permissions", "/", user, body={"configure": ".*", "write": ".*", "read": ".*"})
    try:
        screen.enter(user, "secret")
        pages = [link.text.split("\n")[0] for link in screen.all("nav.side a")]
        assert {"Queues", "Policies"} <= set(pages) and not {"Users", "Cluster", "Definitions"} & set(pages)
        screen.run("location.hash = '#/users'")
        screen.wait_for("This page requires the user tag “administrator”")
        screen.open("queues")
        assert "Refresh failed" not in screen.text()
    finally:
        api("DELETE", "users", user)


def test_a_missing_permission_does_not_end_the_session(screen, api, unique):
    user, closed = unique("user"), unique("vhost")
    api("PUT", "vhosts", closed, body={})
    api("PUT", "users", user, body={"password": "secret", "tags": "management"})
    api("PUT", "permissions", "/", user, body={"configure": ".*", "write": ".*", "read": ".*"})
    try:
        screen.enter(user, "secret")
        screen.run("localStorage.setItem('warren.settings', JSON.stringify({intervalMs: 1000, vhost: arguments[0]}))", closed)
        screen.driver.refresh()
        screen.open("queues")
        screen.wait_for("User not authorised to access virtual host")
        screen.refreshed()
        screen.click("Log out")
        screen.one("#login-user")
        assert screen.run("return JSON.parse(localStorage.getItem('warren.settings')).vhost") == "", "the next user starts with all virtual hosts"
    finally:
        api("DELETE", "users", user)
        api("DELETE", "vhosts", closed)
