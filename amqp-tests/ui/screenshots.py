"""Takes the pictures of the documents from `warren demo`. scripts/screenshots runs it: screenshots.py PROGRAM DIR"""

import re
import shutil
import subprocess
import sys
import time

from selenium import webdriver

from conftest import browser_options
from screen import Screen

# The charts show the last minute, which should begin when the delays of the shop have filled their queues.
TRAFFIC_S = 90

program, folder = sys.argv[1:]
demo = subprocess.Popen([program, "demo"], stdout=subprocess.PIPE, text=True)
try:
    base = next(found for line in demo.stdout for found in re.findall(r"http://\S+", line))
    with webdriver.Chrome(options=browser_options(), service=webdriver.ChromeService(shutil.which("chromedriver"))) as driver:
        driver.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
        screen = Screen(driver, base + "/")
        screen.size(1280, 740)
        screen.colours("dark")
        screen.forget()
        screen.enter()
        screen.run("localStorage.setItem('warren.settings', JSON.stringify({rangeSeconds: 60}))")
        driver.refresh()

        def save(name):
            time.sleep(1)  # for transitions
            driver.save_screenshot(f"{folder}/{name}-dark.png")

        screen.one("main svg")
        time.sleep(TRAFFIC_S)
        screen.size(1280, 676)
        save("overview")
        screen.size(1280, 560)
        screen.open("map", query="?vhost=%2F")
        save("map")
        screen.size(1280, 740)
        screen.open("queues", "/", "payments.failed", query="?tab=messages")
        screen.all(".message-line .disclosure")[1].click()
        save("messages")
finally:
    demo.terminate()
    demo.wait()
