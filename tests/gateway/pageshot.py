"""Writes a PNG of the status page to standard output, once the JavaScript expression WHEN is true on it.

Usage: pageshot.py URL WIDTH HEIGHT WHEN
"""

import sys
import time

from web_browser import Tab, chromium

TIMEOUT_S = 120


def main():
    url, width, height, when = sys.argv[1:]
    with chromium() as browser:
        page = Tab(browser, url, viewport={"width": int(width), "height": int(height)}).page
        deadline = time.monotonic() + TIMEOUT_S
        # The page's content security policy forbids `wait_for_function`.
        while not page.evaluate(f"document.body.dataset.ready === 'yes' && ({when})"):
            if time.monotonic() > deadline:
                sys.exit(f"not within {TIMEOUT_S} s: {when}\n{page.inner_text('body')}")
            time.sleep(0.05)
        sys.stdout.buffer.write(page.screenshot(caret="initial"))


if __name__ == "__main__":
    main()
