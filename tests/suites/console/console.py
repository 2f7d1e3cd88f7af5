#!/usr/bin/env python3
"""The console in headless Chromium, against three members. Takes the arguments of unittest, such as `-k login`.

The tests find things as a user does, by role and label. Each also fails on an error of a script, on a violation of the content
security policy, and on a request to another origin. With CONSOLE_SCREENSHOTS=DIR, the tests of layouts save what they see.
"""

import base64
import http.client
import http.server
import json
import os
import pathlib
import re
import shlex
import shutil
import ssl
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.parse
import urllib.request

from kuorum import Cluster, free_port, wait_for
from playwright.sync_api import Locator, expect, sync_playwright

KUORUM = os.environ["KUORUM_BIN"]
# An unoptimized member takes many seconds to compile a plugin.
PATIENCE_MS = 60_000
# The browser competes with the members for the CPU. A stall must not cause an election, which would fail requests.
ELECTION_TIMEOUT = "--election-timeout=3000"
BROWSER_FLAGS = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
SCREENSHOTS = os.environ.get("CONSOLE_SCREENSHOTS")
MARKUP = '<img src=x onerror="window.pwned=1"><script>window.pwned=1</script>'


def wire(text):
    return base64.b64encode(text if isinstance(text, bytes) else text.encode()).decode()


def field(number, content):
    """A field of protobuf with fewer than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def setUpModule():
    global browser
    playwright = sync_playwright().start()
    unittest.addModuleCleanup(playwright.stop)
    chromium = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")
    browser = playwright.chromium.launch(executable_path=chromium, args=BROWSER_FLAGS)
    expect.set_options(timeout=PATIENCE_MS)


class ConsoleTest(unittest.TestCase):
    """Each class has a cluster, and each test a browser tab."""

    @classmethod
    def setUpClass(cls):
        cls.home = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        (cls.home / "backups").mkdir()
        cls.cluster = cls.start_cluster()
        cls.addClassCleanup(cls.cluster.stop)
        cls.origin = f"http://127.0.0.1:{cls.cluster.ports[0]}"

    @classmethod
    def start_cluster(cls):
        backups = [f"--backup-dir={cls.home}/backups", "--backup-tail-interval=1s"]
        return Cluster(cls.home, 3, flags=[ELECTION_TIMEOUT, "--enable-console", "--bcrypt-cost=4", *backups])

    def setUp(self):
        context = browser.new_context()
        self.addCleanup(context.close)
        context.set_default_timeout(PATIENCE_MS)
        self.page, self.faults = context.new_page(), []
        self.page.on("pageerror", lambda error: self.faults.append(str(error)))
        self.page.on("console", lambda line: re.search("Content Security|Trusted", line.text) and self.faults.append(line.text))
        self.page.on("request", lambda request: request.url.startswith(self.origin) or self.faults.append(request.url))
        self.main = self.page.get_by_role("main")
        self.dialog = self.page.get_by_role("dialog")

    def tearDown(self):
        self.assertEqual(self.faults, [])
        self.assertIsNone(self.page.evaluate("window.pwned"))

    def open(self, view="", **params):
        query = urllib.parse.urlencode(params, quote_via=urllib.parse.quote)
        self.page.goto(f"{self.origin}/console/#/{view}?{query}")

    def click(self, role, name, within=None):
        (within or self.page).get_by_role(role, name=name, exact=True).first.click()

    def card(self, title):
        return self.page.locator("section").filter(has=self.page.get_by_role("heading", name=title))

    def put(self, key, value, member=1, **more):
        return self.cluster.ask(member, "kv/put", key=wire(key), value=wire(value), **more)

    def get(self, key):
        pairs = self.cluster.ask(2, "kv/range", key=wire(key)).get("kvs")
        return pairs and base64.b64decode(pairs[0].get("value", ""))

    def delete(self, prefix):
        """Returns the revision before the delete."""
        answer = self.cluster.ask(1, "kv/deleterange", key=wire(prefix), range_end=wire(prefix + b"\xff"))
        return int(answer["header"]["revision"]) - 1

    def run_undo(self, more=""):
        """Runs the command that the page shows, in a shell."""
        command = f'kuorum() {{ "$KUORUM_BIN" "$@"; }}; {self.page.get_by_label("Undo command").inner_text()} {more}'
        ran = subprocess.run(command, shell=True, env={**os.environ, "XDG_CACHE_HOME": str(self.home)}, capture_output=True, text=True)
        self.assertEqual(ran.returncode, 0, command + ran.stdout + ran.stderr)

    def refusal(self, key, value, member=1):
        with self.assertRaises(urllib.error.HTTPError) as refused:
            self.put(key, value, member)
        with refused.exception as answer:
            return json.load(answer)["message"]

    def problems(self) -> Locator:
        return self.page.get_by_role("list", name="Problems").locator("summary")

    def save_screenshot(self, name: str) -> None:
        if SCREENSHOTS:
            self.page.screenshot(path=f"{SCREENSHOTS}/{name}.png")

    def start_proxy(self, *flags: str) -> subprocess.Popen[str]:
        """Starts `kuorum console` for all members. Its first line is a link."""
        port = free_port()
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self.cluster.ports)
        arguments = [KUORUM, "console", f"--port={port}", f"--endpoints={endpoints}", *flags]
        command = subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        self.enterContext(command)
        self.addCleanup(command.kill)
        self.origin = f"http://127.0.0.1:{port}"
        return command

    def log_in(self, user, password):
        self.page.get_by_label("User").fill(user)
        self.page.get_by_label("Password").fill(password)
        self.page.keyboard.press("Enter")


class Keys(ConsoleTest):
    def test_browse_by_keyboard_and_by_url(self):
        for number in range(3):
            self.put(f"/shop/orders/{number}", "x" * 1000)
        self.put("/shop/config", '{"b": 12345678901234567890, "1": [true, "no"]}')
        self.open("keys", prefix="/shop/")
        expect(self.main.locator(".row", has_text="orders/")).to_have_text(re.compile(r"orders/\s*3\s*3\.0 KiB"))
        self.page.get_by_role("button", name="Expand /shop/orders/").press("Enter")
        expect(self.page.get_by_role("link", name="2", exact=True)).to_be_visible()
        self.page.keyboard.press("Shift+Tab")
        self.page.keyboard.press("Enter")
        self.click("link", "YAML")
        self.page.reload()
        expect(self.page.get_by_label("Value")).to_have_text('b: 12345678901234567890\n"1":\n  - true\n  - "no"')
        self.open("space", prefix="/shop/")
        expect(self.main.locator(".tile").first).to_have_attribute("title", re.compile("^/shop/orders/: 3.0 KiB, 98%, 3 keys"))
        self.open("keys", prefix="/nothing/")
        expect(self.main).to_contain_text("No key has this prefix.")

    def test_search_goes_on_after_a_pause_and_hides_secrets(self):
        puts = [{"request_put": {"key": wire(f"/find/{n:03}"), "value": wire("hay NEEDLE hay")}} for n in range(120)]
        self.cluster.ask(0, "kv/txn", success=puts)
        self.put("/find/web.pem", "-----BEGIN PRIVATE KEY-----" + "A" * 500 + "needle hunter2")
        self.open("search", prefix="/find/")
        self.page.get_by_role("searchbox").fill("needle")
        self.page.keyboard.press("Enter")
        expect(self.main).to_contain_text("Paused: 100 matches in 100 of 121 keys")
        self.click("button", "Continue")
        expect(self.main).to_contain_text("121 matches in 121 keys")
        expect(self.main.locator("mark")).to_have_count(120)
        expect(self.main).to_contain_text("It looks like a secret")
        expect(self.main).not_to_contain_text("hunter2")
        self.page.get_by_label("Match case").check()
        expect(self.main).to_contain_text("1 match in 121 keys")
        self.page.get_by_label("Also in values").uncheck()
        expect(self.main).to_contain_text("Nothing matches.")

    def test_two_quick_clicks_change_both_search_options(self):
        self.open("search", text="x")
        # `await` lets the page render, and lets no event in.
        click_both = """async (form) => {
            const boxes = [...form.querySelectorAll('[type=checkbox]')];
            for (const box of boxes) await box.click();
            return boxes.map((box) => box.checked);
        }"""
        self.assertEqual(self.page.get_by_role("search").evaluate(click_both), [False, True])
        expect(self.page).to_have_url(re.compile("only=keys&exact=case$"))
        self.page.go_back()
        expect(self.page.get_by_label("Match case")).not_to_be_checked()

    def test_text_that_is_typed_before_the_first_paint_stays(self):
        self.page.add_init_script("""new MutationObserver((_, observer) => {
            const field = document.querySelector('[type=search]');
            if (!field) return;
            observer.disconnect();
            field.value = 'early';
            field.dispatchEvent(new Event('input'));
        }).observe(document, { childList: true, subtree: true })""")
        self.open("search", prefix="/nothing/", text="x")
        expect(self.main).to_contain_text("Nothing matches.")
        self.assertEqual(self.page.get_by_role("searchbox").input_value(), "early")

    def test_an_edit_meets_a_conflict_and_keeps_lease_and_line_ends(self):
        lease = self.cluster.ask(0, "lease/grant", TTL=600)["ID"]
        self.put("/edit/a", "\ufeffone\r\ntwo\r\n", lease=lease)
        self.open("key", key="/edit/a")
        self.click("link", "Edit")
        self.page.get_by_role("textbox", name="Value").fill("\ufeffone\nmine\n")
        self.click("link", "Overview")
        expect(self.main).to_contain_text("The cluster")
        self.page.go_back()
        expect(self.main).to_contain_text("This is the draft that you left.")
        self.click("button", "Review and save…")
        expect(self.dialog.locator("del")).to_contain_text("two")
        self.put("/edit/a", "theirs", lease=lease)
        self.click("button", "Save")
        expect(self.dialog).to_contain_text("Conflict: nothing was saved.")
        expect(self.dialog.locator("del")).to_have_text("- theirs")
        self.assertEqual(self.get("/edit/a"), b"theirs")
        self.click("button", "Save anyway")
        self.click("link", f"{int(lease):x}")
        expect(self.main.get_by_role("link", name="/edit/a")).to_be_visible()
        self.assertEqual(self.get("/edit/a"), "\ufeffone\r\nmine\r\n".encode())

    def test_a_deleted_key_is_restored_from_its_history(self):
        first = self.put("/past/a", b"\xff\x00first")["header"]["revision"]
        self.put("/past/a", "second")
        self.open("key", key="/past/a")
        self.click("button", "Delete…")
        self.click("button", "Delete 1 key")
        self.click("link", "history")
        expect(self.main.locator("del")).to_have_text("- second")
        self.page.get_by_role("link", name=re.compile(f"^Revision {first}\\b")).click()
        expect(self.main.locator("ins")).to_contain_text("ff 00 66")
        self.click("button", "Restore this version…")
        self.click("button", "Restore")
        expect(self.card("Versions").get_by_role("listitem")).to_have_count(4)
        self.assertEqual(self.get("/past/a"), b"\xff\x00first")

    def test_the_version_that_a_compaction_has_kept_can_be_restored(self):
        lease = self.cluster.ask(0, "lease/grant", TTL=600)["ID"]
        first, kept = (self.put("/kept", value, lease=lease)["header"]["revision"] for value in ("gone", "kept"))
        self.cluster.ask(0, "kv/compaction", revision=self.put("/other", "v")["header"]["revision"])
        self.cluster.ask(0, "lease/revoke", ID=lease)
        self.open("key", key="/kept", tab="history", revision=first)
        expect(self.main).to_contain_text("This version is compacted.")
        self.page.get_by_role("link", name=re.compile(f"^Revision {kept}\\b")).click()
        self.click("button", "Restore this version…")
        expect(self.dialog).to_contain_text("It will never expire.")
        self.click("button", "Restore")
        expect(self.dialog).to_have_count(0)
        self.assertEqual(self.get("/kept"), b"kept")

    def test_a_delete_takes_no_more_keys_than_it_has_said(self):
        for key in ("/old/1", "/old/2", "/old0"):
            self.put(key, "v")
        self.open("keys", prefix="/old/")
        self.click("button", "Delete prefix…")
        expect(self.dialog).to_contain_text("This deletes 2 keys")
        self.put("/old/3", "v")
        self.click("button", "Delete 2 keys")
        expect(self.dialog).to_contain_text("Nothing was deleted.")
        self.click("button", "Delete 3 keys")
        expect(self.main).to_contain_text("No key has this prefix.")
        self.assertEqual((self.get("/old/1"), self.get("/old0")), (None, b"v"))

    def test_changes_appear_as_they_happen(self):
        self.open("changes", prefix="/live/")
        expect(self.main).to_contain_text("Watching.")
        self.put("/live/a", "v")
        expect(self.main).to_contain_text("/live/a")
        self.click("button", "Pause")
        for key in ("/other", "/live/a"):
            self.put(key, "v")
        self.click("button", "Resume")
        expect(self.main.get_by_role("row")).to_have_text([re.compile("Key"), re.compile("update/live/a"), re.compile("create/live/a")])

    def test_undo_of_a_burst_in_the_log_brings_the_keys_back(self):
        self.put("/undo/gone/a", b"\xff\x00")
        self.put("/undo/gone/lock", "v", lease=self.cluster.ask(0, "lease/grant", TTL=600)["ID"])
        self.put("/undo/edited", "old")
        before = self.delete(b"/undo/gone/")
        for key in ("/undo/edited", "/undo/new"):
            self.put(key, "new")
        self.open("keys", prefix="/undo/")
        self.click("link", "Undo")
        self.page.get_by_label("Only deletes").check()
        expect(self.card("Writes").get_by_role("listitem")).to_have_text([re.compile("2 deleted.*in /undo/gone/")])
        self.page.get_by_role("link", name="2 deleted").click()
        self.page.reload()
        row = f"kuorum keys restore --prefix /undo/gone/ --deletes --revision {before} --through {int(before) + 1} --endpoints={self.origin}"
        expect(self.page.get_by_label("Undo command")).to_have_text(row)
        expect(self.page.get_by_label("Undo command")).to_be_in_viewport()
        self.open("undo", prefix="/undo/", revision=before)
        expect(self.card(f"Since revision {before}").get_by_role("status").first).to_have_text("2 deleted 1 changed 1 created")
        rows = ["changed/undo/edited leaves it", "deleted/undo/gone/a creates it", "deleted/undo/gone/lock lease: not restoredleaves it"]
        expect(self.main.locator("tbody tr")).to_have_text([*rows, "created/undo/new leaves it"])
        command = self.page.get_by_label("Undo command")
        expect(command).to_have_text(f"kuorum keys restore --prefix /undo/ --revision {before} --endpoints={self.origin}")
        self.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        self.click("button", "Copy", self.card("Undo"))
        expect(self.page.get_by_role("button", name="Copied")).to_be_visible()
        self.assertEqual(self.page.evaluate("navigator.clipboard.readText()"), command.inner_text())

        keys = ("/undo/gone/a", "/undo/gone/lock", "/undo/edited", "/undo/new")
        self.run_undo("--yes")
        self.assertEqual([self.get(key) for key in keys], [b"\xff\x00", None, b"new", b"new"])
        self.page.get_by_label("Also overwrite changed keys").check()
        self.page.get_by_label("Also delete created keys").check()
        expect(command).to_contain_text("--overwrite --delete-new")
        self.run_undo("--yes")
        self.assertEqual([self.get(key) for key in keys], [b"\xff\x00", None, b"old", None])
        self.click("button", "Refresh")
        expect(self.main.locator("tbody tr")).to_have_text(rows[2:])
        self.click("link", "/undo/gone/lock")
        expect(self.card("Versions").get_by_role("listitem")).to_have_count(2)

    def test_undo_takes_back_the_chosen_rows_and_no_other(self):
        keys = ("/rows/a/k", "/rows/b/k", "/rows/c/k", "/rows/token/k")
        for key in keys:
            self.put(key, "old")
        lease = self.cluster.ask(0, "lease/grant", TTL=600)["ID"]
        self.put("/rows/lock/k", "v", lease=lease)
        self.delete(b"/rows/a/")
        self.put("/rows/c/k", "new")
        self.cluster.ask(0, "lease/revoke", ID=lease)
        self.delete(b"/rows/b/")
        self.delete(b"/rows/token/")
        self.open("undo", prefix="/rows/", only="deletes")
        rows = self.card("Writes").get_by_role("listitem")
        expect(rows.filter(has_text="/rows/lock/k")).to_contain_text("lease: not restored")
        rows.filter(has_text="/rows/a/k").get_by_role("link", name="1 deleted").click()
        rows.filter(has_text="/rows/b/k").get_by_role("link", name="Add to the undo").click()
        expect(self.card("Writes").locator("[aria-current=true]")).to_have_text([re.compile("/rows/b/k"), re.compile("/rows/a/k")])
        self.run_undo("--yes")
        self.assertEqual([self.get(key) for key in keys], [b"old", b"old", b"new", None])
        self.open("undo", prefix="/rows/c/")
        self.card("Writes").get_by_role("link", name="1 changed").click()
        self.run_undo("--yes")
        self.assertEqual(self.get("/rows/c/k"), b"old")

    def test_undo_of_a_row_keeps_new_keys_unless_asked(self):
        self.put("/kept/old", "good")
        self.cluster.ask(0, "kv/txn", success=[{"request_put": {"key": wire(f"/kept/{name}"), "value": wire("v")}} for name in ("old", "new")])
        self.open("undo", prefix="/kept/")
        self.card("Writes").get_by_role("link", name="1 changed").click()
        self.run_undo("--yes")
        self.assertEqual([self.get("/kept/old"), self.get("/kept/new")], [b"good", b"v"])
        self.page.get_by_label("Also delete created keys").check()
        expect(self.page.get_by_label("Undo command")).to_contain_text("--delete-new")
        self.run_undo("--yes")
        self.assertIsNone(self.get("/kept/new"))

    def test_undo_shows_an_uncertain_time_as_a_range(self):
        noon = 1_800_014_400_000
        row = {"first_revision": "2", "last_revision": "2", "first_ms": noon, "last_ms": noon, "deleted": "1", "uncertainty_ms": 8000}
        self.page.route("**/Keys/Log", lambda route: route.fulfill(json={"entries": [row]}))
        self.open("undo")
        expect(self.card("Writes")).to_contain_text("between 2027-01-15 11:59:52 UTC and 2027-01-15 12:00:00 UTC")

    def test_undo_names_any_prefix_to_a_shell(self):
        texts = [f"/it's $HOME `id` \\x41 ü {MARKUP}", "--yes", "hex:61", "/line\n", "/\u202e", "/no\u00a0break"]
        for prefix in (*(text.encode() for text in texts), b"\xff\x00"):
            self.put(prefix + b"k", "v")
            before = self.delete(prefix)
            self.open("undo", prefix=prefix, revision=before)
            expect(self.page.get_by_label("Undo command")).to_contain_text(f"--revision {before} ")
            expect(self.main.locator("img, script")).to_have_count(0)
            self.run_undo("--yes")
            self.assertEqual(self.get(prefix + b"k"), b"v", prefix)
        self.put("/registry/namespaces/shop", "v")
        self.open("undo", revision=self.delete(b"/registry/"))
        expect(self.page.get_by_label("Undo command")).to_contain_text("restore --all --revision")
        expect(self.main).to_contain_text("use --namespace shop in place of --all")

    def test_undo_of_a_compacted_time_reads_the_backups(self):
        def back_up():
            self.assertTrue(self.page.request.post(f"{self.origin}/console/api/Backups/Take", data={}).ok)

        self.put("/lost/a", "v")
        back_up()
        # The field takes whole seconds.
        second = int(time.time()) + 1
        time.sleep(max(0, second + 0.1 - time.time()))
        self.delete(b"/lost/")
        self.cluster.ask(0, "kv/compaction", revision=self.put("/other", "v")["header"]["revision"])
        back_up()
        self.open("undo", prefix="/lost/")
        expect(self.page.get_by_label("Log command")).to_contain_text(f"kuorum keys log --prefix /lost/ --from {self.home}/backups ")
        moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        # A browser leaves out seconds that are zero.
        self.page.get_by_label("Since, in UTC").fill(moment.removesuffix(":00"))
        self.click("button", "Compare")
        expect(self.main).to_contain_text("The history of this time is compacted.")
        expect(self.page.get_by_label("Undo command")).to_contain_text(f"--time {moment}Z --from {self.home}/backups ")
        self.run_undo("--yes")
        self.assertEqual(self.get("/lost/a"), b"v")

    def test_undo_bounds_its_list_and_says_what_it_does_not_know(self):
        before = self.put("/other", "v")["header"]["revision"]
        for part in range(2):
            self.cluster.ask(0, "kv/txn", success=[{"request_put": {"key": wire(f"/many/{part}/{n}")}} for n in range(110)])
        for params, text in (
            ({"revision": "-1"}, "This URL has no valid time or revision."),
            ({"time": "2999-01-01T00:00:00Z"}, "This time lies in the future."),
            ({"revision": before}, "These are the first 200 of 220 keys."),
        ):
            self.open("undo", prefix="/many/", **params)
            expect(self.main).to_contain_text(text)
        expect(self.main.locator("tbody tr")).to_have_count(200)

        # The member's clock is at noon, and it has only coarse marks of the past.
        moment = {"revision": before, "uncertain_revision": int(before) + 1, "now_ms": 1_800_014_400_000}
        self.page.route("**/Keys/Moment", lambda route: route.fulfill(json=moment))
        self.page.reload()
        self.click("button", "1 h ago")
        expect(self.page).to_have_url(re.compile(r"prefix=/many/&time=2027-01-15T11:0\d:\d\dZ$"))
        expect(self.main).to_contain_text(f"Revisions up to {int(before) + 1} may have existed then too")
        self.page.route("**/Keys/Moment", lambda route: route.fulfill(status=501, json={"code": 12, "message": "unknown method"}))
        self.click("button", "Refresh")
        expect(self.main).to_contain_text("This member runs an older build.")

    def test_a_secret_of_kubernetes_shows_its_name_and_hides_its_data(self):
        metadata = field(1, b"db") + field(3, b"shop") + field(11, field(1, b"app") + field(2, b"web"))
        kind = field(1, b"v1") + field(2, b"Secret")
        self.put("/k/db", b"k8s\0" + field(1, kind) + field(2, field(1, metadata) + field(2, field(1, b"p") + field(2, b"hunter2"))))
        self.open("key", key="/k/db", tab="history")
        expect(self.main).to_contain_text("so it is hidden")
        self.click("link", "Value")
        expect(self.card("Details")).to_contain_text(re.compile("KindSecret.*Namedb.*Namespaceshop"))
        self.assertNotIn("hunter2", self.page.content())
        self.click("button", "Show value")
        expect(self.page.get_by_label("Value")).to_contain_text(re.compile(r"labels:\s+app: web.*hunter2", re.DOTALL))

    def test_a_deep_value_is_not_indented_and_comes_in_parts(self):
        value = "[" * 98 + "1," * 199_900 + "1" + "]" * 98
        self.put("/deep", value)
        self.open("key", key="/deep")
        expect(self.main).to_contain_text("This is 25% of the value.")
        self.assertEqual(self.page.get_by_label("Value").text_content(), value[:100_000])

    def test_hostile_keys_and_values_stay_text(self):
        tail, shown = b"\x1b[2J\xff\xe2\x80\xae&x=%41#\\x41", r"\x1b[2J\xff\xe2\x80\xae&x=%41#\x5cx41"
        markup = MARKUP.replace("/", "")
        key = b"/evil/" + markup.encode() + tail
        self.put(key, MARKUP.encode() + tail)
        for view in ("space", "activity", "search", "keys"):
            self.open(view, prefix="/evil/", text="onerror")
            expect(self.main.get_by_role("link", name=markup + shown).last).to_be_visible()
            expect(self.main.locator("img, script")).to_have_count(0)
        self.click("link", markup + shown)
        self.click("link", "Text")
        expect(self.page.get_by_label("Value")).to_contain_text(MARKUP + r"\x1b[2J\xff\xe2\x80\xae")
        # What is shown can be typed, and names the same key.
        self.open("edit")
        self.page.get_by_role("textbox", name="Key").fill(f"/evil/{markup}{shown}")
        self.click("button", "Review and save…")
        self.click("button", "Save")
        expect(self.dialog).to_contain_text("Somebody has created this key")

    def test_every_view_fits_a_phone_in_both_themes(self):
        before = int(self.put("/long/" + "k" * 300, "v" * 300)["header"]["revision"]) - 1
        self.page.set_viewport_size({"width": 390, "height": 800})
        for view in ("overview", "keys", "space", "search", "changes", "undo", "leases", "key", "edit", "activity", "policies", "upload", "backups"):
            self.open(view, prefix="/long/", key="/long/" + "k" * 300, text="v", revision=before)
            expect(self.main.get_by_role("heading", level=1)).to_be_visible()
            expect(self.main.locator(".loading")).to_have_count(0)
            self.assertEqual(self.page.evaluate("document.documentElement.scrollWidth"), 390, view)
        light = self.page.evaluate("getComputedStyle(document.body).backgroundColor")
        self.click("button", "Switch to the dark theme")
        self.page.reload()
        expect(self.page.locator("body")).not_to_have_css("background-color", light)

    def test_the_command_for_a_chosen_backup_restores_it(self):
        self.open("backups")
        revisions = []
        for value in ("before", "after"):
            revisions.append(self.put("/saved", value)["header"]["revision"])
            self.click("button", "Back up now")
            expect(self.main).to_contain_text(f"Backed up to revision {revisions[-1]}.")
        # The list reloads after the notice. Until then the first row, which a click may be aimed at, is that of the older backup.
        expect(self.main.get_by_role("cell", name=revisions[1], exact=True).first).to_be_visible()
        row = self.main.get_by_role("row").filter(has=self.page.get_by_role("cell", name=revisions[0], exact=True))
        row.get_by_role("link").first.click()
        command = self.page.get_by_label("Restore command")
        expect(command).to_contain_text(f"--restore-revision {revisions[0]} ")
        self.assertEqual(self.restored_value(command.inner_text()), b"before")

        in_tail = self.put("/saved", "in the tail")["header"]["revision"]
        self.page.get_by_label("Point in time to restore").press("End")
        expect(self.main).to_contain_text(f"which is now revision {in_tail}.")
        expect(command).to_have_text(f"kuorum --backup-dir {self.home}/backups --restore-from {self.home}/backups --notify-clients")
        self.assertEqual(self.restored_value(command.inner_text()), b"in the tail")
        self.page.get_by_label("Point in time to restore").press("Home")
        expect(command).to_contain_text("--restore-time ")

    def restored_value(self, command):
        """Rehearses a restore. Without its first flag, it only reads the target."""
        restored = Cluster(tempfile.mkdtemp(dir=self.home), 1, flags=shlex.split(command)[3:])
        self.addCleanup(restored.stop)
        return base64.b64decode(restored.ask(0, "kv/range", key=wire("/saved"))["kvs"][0]["value"])

    def test_the_commands_for_a_target_plugin_have_its_settings(self):
        listing = {"target": {"plugin": "store", "is_encrypted": True}, "backups": [{"id": "a", "revision": "1", "taken_ms": "1000"}]}
        settings = {"source": "builtin:backup-dir", "config": '{"a": 1}', "outside": {"files": [{"name": "backups", "directory": "d"}]}}
        self.page.route("**/Backups/List", lambda route: route.fulfill(json=listing))
        self.page.route("**/Plugins/Inspect", lambda route: route.fulfill(json={"plugin": {"current": settings}}))
        self.page.route("**/Keys/Log", lambda route: route.fulfill(json={"compact_revision": "1"}))
        self.open("backups")
        restore = "kuorum --restore-from builtin:backup-dir --restore-settings POLICY_FILE --restore-identity KEY_FILE --notify-clients"
        expect(self.page.get_by_label("Restore command")).to_have_text(restore)
        self.open("undo")
        source = """--from builtin:backup-dir --config-json '{"a":1}' --files backups=DIR --identity KEY_FILE"""
        expect(self.page.get_by_label("Log command")).to_contain_text(source)

    def test_a_page_of_another_origin_can_neither_call_nor_frame_it(self):
        console = f"{self.origin}/console/"
        page = f'<iframe src="{console}"></iframe>'.encode()

        class Foreign(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Type", "text/html")
                self.end_headers()
                self.wfile.write(page)

            def log_message(self, *_):
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Foreign)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        body = json.dumps({"success": [{"request_put": {"key": wire("/forged")}}]})
        attempts = """([url, body]) => Promise.all([
            fetch(url, { method: 'POST', body, headers: { 'content-type': 'application/json' } }),
            fetch(url, { method: 'POST', body }),
            fetch(url, { method: 'POST', body: new Blob([body], { type: 'application/json' }), mode: 'no-cors' }),
        ].map((answer) => answer.then(({ status }) => status, () => 0)))"""
        foreign = self.page.context.new_page()
        for host in ("127.0.0.1", "localhost"):
            foreign.goto(f"http://{host}:{server.server_port}/")
            self.assertEqual(foreign.evaluate(attempts, [f"{console}api/KV/Txn", body]), [0, 0, 0])
            self.assertTrue(foreign.frames[1].url.startswith("chrome-error:"), foreign.frames[1].url)
        self.assertIsNone(self.get("/forged"))
        # After DNS rebinding, a foreign page has the same origin.
        for host, status in (("rebound.test", 421), ("localhost", 200)):
            connection = http.client.HTTPConnection("127.0.0.1", self.cluster.ports[0])
            headers = {"Host": host, "Origin": f"http://{host}", "Content-Type": "application/json"}
            connection.request("POST", "/console/api/KV/Txn", body, headers)
            answer = connection.getresponse()
            self.assertEqual((answer.status, answer.getheader("Access-Control-Allow-Origin")), (status, None))
            connection.close()
            self.assertEqual(self.get("/forged"), b"" if status == 200 else None)


class Policies(ConsoleTest):
    def load(self, bytes_max):
        config = json.dumps({"value_bytes_max": [{"prefix": "", "bytes": bytes_max}]})
        self.page.get_by_label("Configuration, as JSON").fill(config)
        self.click("button", "Load as candidate")

    def change(self, slot, verb):
        self.click("button", f"{verb}…", self.card(slot))
        self.click("button", verb, self.dialog)
        expect(self.dialog).to_have_count(0)

    def test_a_plugin_goes_from_upload_to_rollback(self):
        subprocess.run([KUORUM, "plugin", "export", "builtin:admission-guard"], cwd=self.home, check=True, capture_output=True)
        self.open("policies")
        expect(self.main).to_contain_text("No plugin is loaded.")
        self.click("link", "Upload a plugin")
        self.page.get_by_label("Component").set_input_files({"name": "a.wasm", "mimeType": "", "buffer": b"text"})
        expect(self.main).to_contain_text("a.wasm is not WebAssembly")
        self.page.get_by_label("Component").set_input_files(self.home / "admission-guard.wasm")
        self.load(10)
        expect(self.card("Candidate: revision 1")).to_contain_text("n2: ok")
        expect(self.card("Candidate: revision 1")).to_contain_text("This is a compiled component")

        self.change("Candidate", "Shadow")
        self.put(f"/{MARKUP}", "x" * 11, member=2)
        expect(self.card("What it would refuse")).to_contain_text(re.compile("<img src=x.*has 11 bytes, and 10 are allowed"))
        self.change("Candidate", "Activate")
        self.assertIn("10 are allowed", self.refusal("/big", "x" * 11, member=0))
        expect(self.page.get_by_role("table", name="Verdicts")).to_contain_text(re.compile("deny.*/big.*has 11 bytes"))
        expect(self.card("Recent decisions")).to_contain_text(re.compile("n2.*would deny.*<img src=x"))

        self.click("link", "Change configuration")
        self.load("many")
        expect(self.main).to_contain_text("is not ready on every member")
        self.click("link", "Policies")
        expect(self.main).to_contain_text("2 failed")
        self.open("upload", **{"from": "admission-guard"})
        expect(self.main).to_contain_text("settings from revision 1")
        self.load(20)
        self.change("Candidate: revision 3", "Activate")
        self.put("/big", "x" * 11)
        self.change("Previous: revision 1", "Roll back")
        self.assertIn("10 are allowed", self.refusal(f"/{MARKUP}", "x" * 12))
        self.copy_the_command_of_the_dialog()
        self.change("Current: revision 1", "Turn off")
        self.put("/big", "x" * 100)

        self.click("link", "Overview")
        expect(self.card("Refused writes")).to_contain_text(re.compile("<img src=x.*has 12 bytes.*plugin admission-guard.*via n1"))
        expect(self.main.locator("img, script")).to_have_count(0)

    def copy_the_command_of_the_dialog(self):
        """The dialog that turns a compaction plugin off has a command. Its button must not confirm the dialog."""
        self.page.route("**/Plugins/Inspect", lambda route: route.fulfill(body=route.fetch().text().replace('"admission"', '"compaction"')))
        self.page.reload()
        self.click("button", "Turn off…", self.card("Current"))
        expect(self.dialog).to_contain_text("kuorum plugin off admission-guard --accept-loss")
        self.click("button", "Copy", self.dialog)
        self.click("button", "Cancel", self.dialog)
        self.page.unroute_all(behavior="wait")
        self.assertIn("10 are allowed", self.refusal(f"/{MARKUP}", "x" * 12))

    def test_a_script_that_throws_needs_consent_and_shows_its_failure(self):
        script = f'/* kuorum\nname = "keep"\nkind = "compaction"\n*/\nexport function planCompaction() {{ throw new Error({json.dumps(MARKUP)}); }}'
        failure = re.compile("<img src=x.*keep.js:5")
        self.open("upload")
        self.page.get_by_label("Component").set_input_files({"name": "keep.js", "mimeType": "", "buffer": script.encode()})
        self.click("button", "Load as candidate")
        expect(self.card("Candidate: revision 1")).to_contain_text("n2: ok", timeout=600_000)
        expect(self.page.get_by_label("Script")).to_have_js_property("textContent", script)
        self.save_screenshot("policy")
        self.click("button", "Activate…", self.card("Candidate"))
        expect(self.dialog).to_contain_text(failure)
        expect(self.dialog.get_by_role("button", name="Activate")).to_be_disabled()
        self.dialog.get_by_label("Enforce it all the same").check()
        self.click("button", "Activate", self.dialog)
        expect(self.card("Current: revision 1")).to_contain_text(failure)
        expect(self.main.locator("img, script")).to_have_count(0)


class Users(ConsoleTest):
    def test_login_of_a_limited_user_and_a_killed_member(self):
        user = f"{MARKUP}\x1b"
        for key in ("/teams/a/one", "/teams/a/two", "/teams/hidden/one", "/hidden"):
            self.put(key, "needle")
        permission = {"permType": "READ", "key": wire("/teams/a/"), "range_end": wire("/teams/a0")}
        for call, request in (
            ("user/add", {"name": "root", "password": "secret"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": user, "password": "hers"}),
            ("role/add", {"name": "a"}),
            ("role/grant", {"name": "a", "perm": permission}),
            ("user/grant", {"user": user, "role": "a"}),
            ("enable", {}),
        ):
            self.cluster.ask(0, f"auth/{call}", **request)
        self.open()
        self.log_in(user, "wrong")
        expect(self.main).to_contain_text("invalid user ID or password")
        self.log_in(user, "hers")
        expect(self.main).to_contain_text("2 keys, 36 B")
        expect(self.page.get_by_role("banner")).to_contain_text(MARKUP + r"\x1b")
        expect(self.page.get_by_label("Sections").get_by_role("link")).to_have_text(["Keys", "Activity"])
        for view, text in (("space", "/teams/a/"), ("search", "2 matches in 2 keys"), ("activity", "/teams/a/"), ("changes", "Watching.")):
            self.open(view, text="needle")
            expect(self.main).to_contain_text(text)
            expect(self.main).not_to_contain_text("hidden")
        self.open("undo", revision=1)
        expect(self.card("Since revision 1").get_by_role("status").first).to_have_text("2 created")
        expect(self.card("Undo")).to_contain_text("You may not write these keys.")
        expect(self.card("Writes")).to_contain_text("/teams/a/")
        expect(self.main).not_to_contain_text("hidden")
        self.open("overview")
        expect(self.main.locator("code")).to_have_text(["etcdctl role add kuorum-monitor", re.compile("^etcdctl user grant-role '<img")])
        for view, params in (("keys", {"prefix": "/teams/hidden/"}), ("key", {"key": "/hidden"}), ("policies", {})):
            self.open(view, **params)
            expect(self.main).to_contain_text("Refused")
        self.open("key", key="/teams/a/one")
        expect(self.card("Details")).to_be_visible()
        expect(self.main).not_to_contain_text(re.compile("Edit|Delete"))
        self.open("edit", key="/teams/a/one")
        self.page.get_by_role("textbox", name="Value").fill("mine")
        self.click("button", "Review and save…")
        self.click("button", "Save")
        expect(self.dialog).to_contain_text("Refused: permission denied")
        self.page.keyboard.press("Escape")
        self.assertEqual(self.page.evaluate("[document.cookie, localStorage.length, sessionStorage.length]"), ["", 0, 0])

        self.open("overview")
        self.click("button", "Log out")
        self.log_in("root", "secret")
        expect(self.main).to_contain_text("The cluster is healthy")
        expect(self.card("Refused writes")).to_contain_text(re.compile("/teams/a/one.*permission denied.*<img src=x"))
        self.cluster.members[2].kill()
        expect(self.problems().first).to_contain_text("Down or unreachable (member n2)")
        expect(self.card("Members")).to_contain_text(re.compile(r"http://127\S+, last seen"))
        self.open("policies")
        expect(self.main.get_by_role("link", name="What to do")).to_be_visible()
        expect(self.page.get_by_role("banner")).to_contain_text("warning")
        self.open("overview")
        self.cluster.members[2].start()
        expect(self.main).to_contain_text("The cluster is healthy")
        self.cluster.members[0].kill()
        expect(self.main).to_contain_text("Disconnected.")
        expect(self.main).to_contain_text("The health is unknown")
        expect(self.main.get_by_role("alert").get_by_role("link", name="n1")).to_have_attribute("href", re.compile(f":{self.cluster.ports[1]}/console/"))
        self.cluster.members[0].start()
        # The token survives a restart, but not a new password.
        expect(self.main).to_contain_text("The cluster is healthy")
        token = self.cluster.ask(0, "auth/authenticate", name="root", password="secret")["token"]
        url = f"http://127.0.0.1:{self.cluster.ports[0]}/v3/auth/user/changepw"
        urllib.request.urlopen(urllib.request.Request(url, b'{"name": "root", "password": "new"}', {"Authorization": token})).close()
        expect(self.main).to_contain_text("Your login has expired.")
        self.log_in("root", "new")
        expect(self.main.get_by_role("heading", name="The cluster is healthy")).to_be_visible()


class Outage(ConsoleTest):
    def test_events_are_sentences_and_keys_stay_readable_without_a_quorum(self):
        self.put("/shop/config", "open")
        self.open("overview")
        events = self.card("Events")
        expect(events).to_contain_text(re.compile(r"Member n\d leads in term \d+\."))
        follower = self.cluster.members[2 if self.cluster.leader() == 1 else 1]
        follower.kill()
        expect(events).to_contain_text(re.compile(r"Member n\d is unreachable, or does not reach a peer\."))
        follower.start()
        expect(events).to_contain_text(re.compile(r"Member n\d is no longer reported as unreachable\."))
        expect(events).to_contain_text("after a crash or a kill.")
        expect(events).not_to_contain_text(re.compile("began on|ended on"))
        elections = re.findall(r"leads in term \d+", events.inner_text())
        self.assertEqual(len(elections), len(set(elections)))

        self.open("keys", prefix="/shop/")
        expect(self.main).to_contain_text("1 key")
        expect(self.main).not_to_contain_text("Possibly stale.")
        for member in self.cluster.members[1:]:
            member.kill()
        expect(self.main).to_contain_text("Possibly stale.")
        self.page.reload()
        self.click("link", "config")
        expect(self.page.get_by_label("Value")).to_have_text("open")
        expect(self.main).to_contain_text("Possibly stale.")
        expect(self.main).not_to_contain_text(re.compile("Edit|Delete"))
        self.open("space")
        expect(self.card("What takes the space")).to_contain_text("1 key")
        expect(self.main).to_contain_text("Possibly stale.")

        # Each watch of this page is refused before its first message.
        self.open("changes")
        expect(self.main).to_contain_text("No leader.")
        self.open("activity")
        expect(self.main).to_contain_text(re.compile(r"Watch/Watch \d+ Unavailable"))
        top = self.page.request.post(f"{self.origin}/console/api/Monitor/Top", data={}, headers={"origin": self.origin}).json()
        watches = next(row for row in top["methods"] if row["method"] == "Watch/Watch")
        self.assertGreaterEqual(int(top["total"].get("errors", 0)), int(watches["errors"][0]["count"]))

        self.open("keys", prefix="/shop/")
        expect(self.main).to_contain_text("Possibly stale.")
        for member in self.cluster.members[1:]:
            member.start()
        expect(self.main).not_to_contain_text("Possibly stale.")


class OnCall(ConsoleTest):
    """A user with the monitoring role diagnoses three faults, and then a lost quorum."""

    def test_the_monitoring_role_from_three_faults_to_a_lost_quorum(self) -> None:
        self.page.set_viewport_size({"width": 1280, "height": 800})
        self.put("/CANARY", "CANARY" * 200_000)
        self.cause_three_faults()
        self.open()
        self.log_in("root", "secret")
        self.check_the_first_screen("root")
        expect(self.card("Largest prefixes")).to_contain_text("CANARY")

        self.click("button", "Log out")
        self.log_in("olga", "hers")
        self.check_the_first_screen("monitor")
        expect(self.page.get_by_label("Sections").get_by_role("link")).to_have_text(["Overview"])
        self.assertNotRegex(self.page.content(), f"CANARY|{self.home}/backups")
        self.check_the_page_of_a_member()
        self.check_the_rows_of_an_older_member()
        self.check_the_command_without_a_quorum()

    def cause_three_faults(self) -> None:
        """The backups vanish, the store exceeds its quota, and a member dies."""
        endpoints = f"--endpoints={self.origin}"
        subprocess.run([KUORUM, "backup", "now", endpoints], check=True, capture_output=True)
        for call, request in (
            ("user/add", {"name": "root", "password": "secret"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": "olga", "password": "hers"}),
            ("role/add", {"name": "kuorum-monitor"}),
            ("user/grant", {"user": "olga", "role": "kuorum-monitor"}),
        ):
            self.cluster.ask(0, f"auth/{call}", **request)
        subprocess.run([KUORUM, "quota", "set", "1MiB", endpoints], check=True, capture_output=True, stdin=subprocess.DEVNULL)
        self.assertIn("database space exceeded", self.refusal("/more", "v", member=0))
        (self.home / "backups").rename(self.home / "unmounted")
        self.cluster.members[2].kill()
        wait_for("a survivor leads", self.cluster.has_leader, 60)
        self.cluster.ask(0, "auth/enable")

    def check_the_first_screen(self, name: str) -> None:
        for fault in ("store is full", "backup", "down or unreachable"):
            expect(self.problems().filter(has_text=fault).first).to_be_visible()
        members = self.page.get_by_role("table", name="Members").locator("tbody tr")
        expect(members).to_have_count(3)
        for row in (self.page.get_by_role("list", name="Problems"), *members.all()):
            expect(row).to_be_in_viewport(ratio=1)
        self.assertEqual(self.page.evaluate("scrollY"), 0)
        expect(self.main.locator(".loading")).to_have_count(0)
        self.save_screenshot(f"three-faults-{name}")

        advice = self.main.get_by_text("etcdctl alarm disarm").last
        expect(advice).to_be_hidden()
        self.problems().filter(has_text="store is full").press("Enter")
        expect(advice).to_be_visible()
        self.problems().filter(has_text="backup").first.click()
        self.save_screenshot(f"expanded-{name}")
        self.check_on_a_phone(f"expanded-{name}")

    def check_on_a_phone(self, name: str) -> None:
        self.page.set_viewport_size({"width": 390, "height": 800})
        self.assertEqual(self.page.evaluate("document.documentElement.scrollWidth"), 390)
        self.save_screenshot(f"{name}-390")
        self.page.set_viewport_size({"width": 1280, "height": 800})

    def check_the_page_of_a_member(self) -> None:
        self.click("link", "n1", self.card("Members"))
        for tile, text in (("CPU", r"\d%of one core"), ("Memory", r"\d [MG]iB.*% of \d"), ("Disk", r"iB free"), ("Connections", r"\dof \d")):
            expect(self.page.get_by_role("group", name=tile)).to_have_text(re.compile(text))
        peers = self.page.get_by_role("table", name="Peers").locator("tbody tr")
        expect(peers).to_have_text([re.compile(r"^n0.*\d ms.*\d ms$"), re.compile("^n2.*not connected")])
        expect(self.problems().filter(has_text="down or unreachable")).to_have_count(0)
        expect(self.page.get_by_role("img", name="Resident memory, over the last 1 hour").locator(".line")).to_have_attribute("d", re.compile("^M"))
        self.click("link", "5 min")
        expect(self.page.get_by_role("img", name="CPU, of one core, over the last 5 min").locator(".line")).to_have_attribute("d", re.compile("L"))
        self.save_screenshot("member")
        self.check_on_a_phone("member")

        self.click("link", "n2", self.card("Peers"))
        expect(self.problems()).to_have_text([re.compile("Down or unreachable")])

    def check_the_rows_of_an_older_member(self) -> None:
        problems = [{"severity": "SEVERITY_WARNING", "code": "lag", "member": name, "text": MARKUP, "advice": "wait"} for name in "ab"]
        self.page.route("**/Monitor/Status", lambda route: route.fulfill(json={"problems": problems}))
        self.open("overview")
        expect(self.problems()).to_have_text([f"warningMember {name} {MARKUP}" for name in "ab"])
        self.page.unroute_all(behavior="wait")

    def check_the_command_without_a_quorum(self) -> None:
        """The first endpoint is down, and the second has no quorum, so no password can be checked."""
        self.page.goto("about:blank")
        self.cluster.members[0].kill()
        command = self.start_proxy("--user=olga:hers")
        self.page.goto(command.stdout.readline().strip())
        expect(self.problems().first).to_contain_text("quorum")
        members = self.page.get_by_role("table", name="Members").locator("tbody tr")
        expect(members).to_have_text([re.compile("n0.*unreachable"), re.compile("n1.*no leader"), re.compile("n2.*unreachable")])
        self.save_screenshot("no-quorum")
        self.check_on_a_phone("no-quorum")

        self.cluster.members[2].start()
        expect(self.page.get_by_role("banner")).to_contain_text("olga")
        expect(self.card("Members")).to_contain_text("2 of 3 members answer")


class Proxy(ConsoleTest):
    """`kuorum console`, for members that have no console and demand a client certificate."""

    @classmethod
    def start_cluster(cls):
        cls.pair = [f"{cls.home}/cert.pem", f"{cls.home}/key.pem"]
        # The last nine days of a year. Only `openssl ca` takes a start date in every version.
        (cls.home / "index").touch()
        (cls.home / "ca.conf").write_text("[ca]\ndatabase=index\nserial=serial\npolicy=any\ncopy_extensions=copy\n[any]\nCN=supplied\n")
        start = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() - 356 * 86400))
        for command in (
            "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=operator -keyout key.pem -out request.pem"
            " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:TRUE",
            "ca -batch -config ca.conf -name ca -selfsign -keyfile key.pem -md sha256 -rand_serial -notext -outdir ."
            f" -startdate {start} -days 9 -in request.pem -out cert.pem",
        ):
            subprocess.run(["openssl", *command.split()], cwd=cls.home, check=True, capture_output=True)
        return SecuredCluster(cls.home, 3, pair=cls.pair)

    def test_a_link_works_once_and_the_console_outlives_a_member(self):
        command = self.start_proxy(f"--cacert={self.pair[0]}", f"--cert={self.pair[0]}", f"--key={self.pair[1]}")
        link = command.stdout.readline().strip()
        self.open()
        expect(self.main).to_contain_text("open the last link")
        self.page.goto(link)
        expect(self.problems().filter(has_text="certificate")).to_have_text([re.compile("expires.*n0, n1, n2")])
        self.assertNotIn("link", self.page.url)
        second = self.page.context.new_page()
        second.goto(link)
        expect(second.get_by_role("main")).to_contain_text("each link works once")
        second.goto(command.stdout.readline().strip())
        expect(second.get_by_role("banner")).to_contain_text("via n0")
        second.close()

        self.open("changes")
        self.page.reload()
        expect(self.main).to_contain_text("Watching.")
        self.put("/before", "v")
        expect(self.main).to_contain_text("/before")
        self.cluster.members[0].kill()
        wait_for("another member leads", self.cluster.has_leader, 30)
        self.put("/meanwhile", "v")
        expect(self.main.get_by_role("row")).to_have_text([re.compile("Key"), re.compile("/meanwhile"), re.compile("/before")])
        expect(self.page.get_by_role("banner")).to_contain_text("via n1")
        self.open("undo", revision=1)
        expect(self.page.get_by_label("Undo command")).to_contain_text(f"--endpoints=https://127.0.0.1:{self.cluster.ports[1]}")
        self.click("link", "Activity")
        expect(self.card("Busiest callers")).to_contain_text("CN=operator at 127.0.0.1")
        expect(self.main).to_contain_text("No report from n0.")
        self.open("changes")
        expect(self.main).to_contain_text("Watching.")
        self.cluster.members[2].kill()
        expect(self.main).to_contain_text("No leader.")


class SecuredCluster(Cluster):
    """One self-signed certificate is the CA, the server's and the client's."""

    scheme = "https"

    def __init__(self, directory, count, pair):
        self.pair = pair
        flags = [f"--trusted-ca-file={pair[0]}", f"--cert-file={pair[0]}", f"--key-file={pair[1]}", "--client-cert-auth"]
        super().__init__(directory, count, flags=[ELECTION_TIMEOUT, *flags])

    def tls(self):
        tls = ssl.create_default_context(cafile=self.pair[0])
        tls.load_cert_chain(*self.pair)
        return tls


if __name__ == "__main__":
    unittest.main(verbosity=2)
