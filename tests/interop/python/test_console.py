"""The console in Chromium: each view and action, failures, hostile input, and large lists.

The long tests write screenshots to `artifacts/console`."""

import asyncio
import contextlib
import os
import re
import subprocess
import time
import urllib.parse

import aiohttp
import pytest
from aiohttp import web
from backend import Receiver, server_api
from cluster import ADMIN_TOKEN, ROOT, Cluster, binary, free_port
from livekit import api, rtc
from media import KEY, SECRET, Client, together, token, until, without_sdk_logs
from playwright.async_api import async_playwright, expect
from recordings import lossy_uplink
from test_agents import BareWorker, Worker
from test_ingress import create_ingress
from test_recording import mix
from test_single_node import start  # noqa: F401
from whip import ffmpeg, participants, plays

pytestmark = pytest.mark.alone("uses a browser")

MARKUP = '<b id="markup">a&amp;/../?#%</b>'
PRIVATE = "not-for-the-console"
TIMEOUT = 40
expect.set_options(timeout=TIMEOUT * 1000)


@pytest.fixture(autouse=True)
def quiet_sdk():
    with without_sdk_logs():
        yield


class Console:
    """A browser tab with the console of one node."""

    def __init__(self, page, url, takes_screenshots):
        self.page, self.url, self.takes_screenshots = page, url, takes_screenshots

    async def sign_in(self, text=ADMIN_TOKEN):
        await expect(self.page.get_by_label("Admin token")).to_be_focused()
        await self.page.keyboard.insert_text(text)
        await self.page.keyboard.press("Enter")

    async def open(self, view="", **query):
        await self.page.goto(f"{self.url}/#/{view}?{urllib.parse.urlencode(query)}")

    async def shows(self, selector, *texts):
        """Waits until one element has these texts, in this order."""
        pattern = re.compile(".*".join(map(re.escape, texts)), re.DOTALL)
        try:
            await expect(self.page.locator(selector).filter(has_text=pattern).first).to_be_visible()
        except AssertionError:
            raise AssertionError(f"no {selector} has {texts}:\n{await self.page.inner_text('body')}") from None

    async def has(self, count, selector):
        await expect(self.page.locator(selector)).to_have_count(count)

    async def tab_to(self, role, name):
        """Reaches an element with the Tab key alone."""
        target = await self.page.get_by_role(role, name=name, exact=True).first.element_handle()
        direction = "to => to === document.activeElement ? '' : to.compareDocumentPosition(document.activeElement) & 4 ? 'Shift+Tab' : 'Tab'"
        for _ in range(200):
            if not (key := await target.evaluate(direction)):
                return
            await self.page.keyboard.press(key)
        raise AssertionError(f"the keyboard does not reach {name}")

    async def press(self, role, name):
        await self.tab_to(role, name)
        await self.page.keyboard.press("Space" if role == "checkbox" else "Enter")

    async def search(self, name, text):
        await self.tab_to("searchbox", f"Search {name}")
        await self.page.keyboard.type(text)

    async def confirm(self, action, option=None, error=None):
        await self.press("button", action)
        await self.shows("dialog", f"{action}?")
        if option:
            await self.press("checkbox", re.compile(option))
            await self.check_layout("confirmation")
        await self.press("button", await self.page.inner_text("dialog .primary"))
        if error:
            await self.shows("dialog [role=alert]", error)
            await self.page.keyboard.press("Escape")
        else:
            await self.shows("#done", action)
        await self.has(0, "dialog")

    async def check_layout(self, name):
        """No name may become markup. With screenshots, the view must also fit a phone."""
        await self.has(0, "#markup")
        for width in (390, 1280) if self.takes_screenshots else ():
            await self.page.set_viewport_size({"width": width, "height": 720})
            await expect(self.page.locator("html")).to_have_js_property("scrollWidth", width)
            for scheme in ("dark", "light"):
                await self.page.emulate_media(color_scheme=scheme)
                await self.page.screenshot(path=ROOT / f"artifacts/console/{name}-{width}-{scheme}.png", full_page=True)

    async def call(self, method, **headers):
        """Makes a gRPC-Web call with an empty request. Returns the status of an error, and the body."""
        headers |= {"content-type": "application/grpc-web+proto"}
        response = await self.page.request.post(f"{self.url}/flotilla.admin.v1.Admin/{method}", data=bytes(5), headers=headers)
        return response.headers.get("grpc-status"), await response.body()


@contextlib.asynccontextmanager
async def console_at(address, scheme="http", takes_screenshots=True):
    """Opens the console. It must throw no error, and request nothing from another origin."""
    url, violations = f"{scheme}://{address}", []
    flags = ["--disable-gpu", "--host-resolver-rules=MAP *.test 127.0.0.1", "--allow-loopback-in-peer-connection"]
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=os.environ.get("FLOTILLA_CHROMIUM", "/usr/bin/chromium"), args=flags)
        page = await (await browser.new_context(ignore_https_errors=True)).new_page()
        page.on("pageerror", lambda error: violations.append(error.stack))
        page.on("request", lambda request: request.url.startswith(url) or violations.append(request.url))
        page.on("console", lambda message: "Content Security Policy" in message.text and violations.append(message.text))
        try:
            await page.goto(url)
            yield Console(page, url, takes_screenshots)
        finally:
            await browser.close()
            assert not violations


async def check_token(console):
    for method in ("GetStatus", "ListRooms", "ListIngresses", "Backup"):
        assert await console.call(method) == ("16", b"")
        assert await console.call(method, **{"flotilla-node": "2"}) == ("16", b"")
    await console.sign_in("a wrong token")
    await console.shows("[role=alert]", "not the node’s admin token")
    await console.check_layout("sign-in")
    await console.sign_in()
    await console.shows("#health", "Healthy", "3 of 3")


async def check_rooms(console, server):
    await server.room.create_room(api.CreateRoomRequest(name=MARKUP, metadata=MARKUP))
    await server.room.create_room(api.CreateRoomRequest(name="\u202e" + "w" * 200))
    await console.press("link", "Rooms")
    await console.has(3, "#rooms tbody tr")
    await console.shows("#rooms a", "\\u202ewww", "…")
    await console.check_layout("rooms")
    await console.search("rooms", "A&AMP")
    await console.has(1, "#rooms tbody tr")
    await console.press("link", MARKUP)
    await console.page.reload()
    await console.page.get_by_text("Metadata").press("Enter")
    await console.shows("pre", MARKUP)
    await console.confirm(f"Close room {MARKUP}")
    await console.shows(".notice", "does not exist")
    await console.page.go_back()
    await console.shows("#rooms", "Nothing matches")
    await console.open("rooms", rooms="ben")
    await console.shows("#rooms tr", "standup")


async def check_call(console, room):
    await console.open("room", room=room)
    await console.shows("#participants", "anna", "node 2", "ben", "node 3")
    await console.shows("#viewers tr", MARKUP, "node 2")
    await console.check_layout("room")
    await console.press("link", "microphone")
    await console.shows('#tree [data-node="2"] [data-node="3"]', "Relay active", "packets sent")
    await console.shows('#tree [data-node="2"] > div', "1 viewer on 1 shard")
    await console.check_layout("track")
    await console.open("participant", room=room, identity="ben")
    await console.shows("#diagnosis", "Bad uplink from anna to node 2", "loss")
    await console.shows("#charts h2", "Uplink from anna")
    await console.has(4, "#charts .recharts-wrapper")
    await expect(console.page.locator("#charts .recharts-reference-area").first).to_be_visible()
    await console.check_layout("participant")
    await console.tab_to("radio", "uplink from anna to node 2")
    await console.page.keyboard.press("ArrowDown")
    await console.shows("#charts h2", "Relay from node 2 to node 3")
    await console.has(0, "#charts .recharts-reference-area")


async def check_activity(console, server, worker, receiver, room):
    ingress = await create_ingress(server, room, name=MARKUP)
    egress = await server.egress.start_room_composite_egress(mix(room))
    for name in ("helper", MARKUP):
        await server.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=room, agent_name=name, metadata=PRIVATE))
    await worker.answer(available=True, participant_identity="assistant")
    await console.press("link", "Activity")
    await console.shows("#takeovers", "No participant has changed its node")
    await console.press("link", "Agents")
    await console.shows("#workers tr", "helper", "available", "node 1")
    await console.shows("#jobs tr", "helper", room, "running", "assistant")
    await console.shows("#jobs tr", MARKUP, "pending")
    await console.check_layout("agents")
    await console.press("link", "Ingresses")
    await console.shows("#ingresses tr", MARKUP, room, "inactive", "WHIP")
    await console.check_layout("ingresses")
    await console.press("link", "Recordings")
    await console.shows("#recordings tr", "call.ogg", egress.egress_id, "active", "node")
    await console.check_layout("recordings")
    await server.egress.stop_egress(api.StopEgressRequest(egress_id=egress.egress_id))
    for method in ("ListIngresses", "ListAgentJobs", "ListWebhooks"):
        _, body = await console.call(method, authorization=f"Bearer {ADMIN_TOKEN}")
        assert room.encode() in body and ingress.stream_key.encode() not in body and PRIVATE.encode() not in body
    await console.press("link", "Webhooks")
    await console.shows("#webhooks tr", "room_started", room, "refused", "403")
    await console.check_layout("webhooks")
    receiver.answer = None
    await console.confirm(await console.page.locator("#webhooks td button").get_attribute("aria-label"))
    await receiver.has("room_started", room)


async def check_mute_and_removal(console, anna, viewer):
    await console.open("room", room=anna.room_name)
    await console.press("button", "Mute the microphone of anna")
    # The dialog opens with the focus on Cancel.
    await console.shows("dialog :focus", "Cancel")
    # The button opens the dialog again, even before the browser has fired the `close` event.
    await console.page.evaluate("for (const button of ['dialog footer button', '#tracks td button']) document.querySelector(button).click()")
    await console.shows("dialog :focus", "Cancel")
    await console.page.keyboard.press("Enter")
    await console.shows("#tracks :focus", "Mute")
    assert not viewer.named("track_muted")
    await console.confirm("Mute the microphone of anna")
    await until(lambda: viewer.named("track_muted"), TIMEOUT, "the viewer learns of the mute")
    await console.shows("#tracks tr", "microphone", "muted")
    await console.press("link", viewer.identity)
    await console.shows("#participant", "Viewer", "node 2")
    await console.confirm(f"Remove {viewer.identity}", option="revoke")
    await until(lambda: (rtc.DisconnectReason.PARTICIPANT_REMOVED,) in viewer.named("disconnected"), TIMEOUT, "the removal")


async def check_failures(console, cluster, room):
    await console.press("link", "Cluster")
    await console.shows(".box.leader", f"node {cluster.leader()}")
    await console.has(2, ".box.follower")
    await console.check_layout("cluster")
    cluster.node(3).kill()
    await console.shows("#health", "Degraded", "Node 3 is lost", "2 of 3")
    await console.shows(".box.down", "node 3")
    await console.check_layout("degraded")
    await console.confirm("Drain node 1")
    await console.shows("#nodes tr", "node 1", "drain", "Resume")
    await console.confirm("Drain node 2", error="no other node of its region serves")
    await console.confirm("Resume node 1")
    await console.shows("#nodes tr", "node 1", "serving")
    await console.shows("#nodes tr", "node 2", "serving", "%")
    await console.open("takeovers")
    await console.shows("#takeovers tr", "ben", room, "crashed", "node 3", "→")
    await expect(console.page.locator(".recharts-scatter-symbol").first).to_be_visible()
    await console.check_layout("takeovers")
    cluster.node(2).kill()
    await console.open("room", room=room)
    await console.page.reload()
    await console.shows("#quorum", "No quorum")
    await console.shows("#participants", "anna")
    await console.open()
    await console.shows("#health", "No quorum", "1 of 3")
    await console.check_layout("no-quorum")


@pytest.mark.parametrize("takes_screenshots", [False, pytest.param(True, marks=pytest.mark.long)], ids=["plain", "screenshots"])
def test_each_view_and_action_works_by_keyboard_and_after_a_death(tmp_path, takes_screenshots):
    room, port, receiver = "standup", free_port(), Receiver()
    webhook = {"urls": [f"http://127.0.0.1:{port}?key={PRIVATE}"], "api_key": KEY}
    settings = {"room": {"audience_after": 2}, "recording": {"directory": str(tmp_path)}, "webhook": webhook}
    viewer_token = token(room, MARKUP, can_publish=False)

    async def refuse_start(_, event):
        return web.Response(status=403) if (event.event, event.room.name) == ("room_started", room) else None

    async def scenario():
        receiver.answer = refuse_start
        async with (
            receiver.at(port),
            server_api(cluster.url(1)) as server,
            aiohttp.ClientSession() as http,
            lossy_uplink(cluster.node(2), 0.1, (0.02, 0.02)) as (lossy_url, _),
            together(Client(lossy_url, room, "anna"), Client(cluster.url(3), room, "ben")) as (anna, _),
            together(Client(cluster.url(2), room, MARKUP, jwt=viewer_token)) as (viewer,),
        ):
            await anna.publish_tone(440)
            async with console_at(cluster.node(1).admin_address, takes_screenshots=takes_screenshots) as console:
                await check_token(console)
                await check_rooms(console, server)
                worker = await BareWorker().register(http, cluster.url(1), agent_name="helper")
                await check_activity(console, server, worker, receiver, room)
                await check_call(console, room)
                await check_mute_and_removal(console, anna, viewer)
                assert (await http.get(f"{cluster.url(1)}/rtc/validate?access_token={viewer_token}")).status == 401
                await check_failures(console, cluster, room)
                await console.press("button", "Sign out")
                await console.shows("#sign-in", "Admin token")
                assert await console.page.evaluate("sessionStorage.length") == 0
                cluster.node(1).kill()

    with Cluster.running(settings=settings, colocate=False) as cluster:
        asyncio.run(scenario())


def test_dev_links_to_its_console_and_refuses_other_origins():
    port = free_port()
    close_room = """([url, mode, type]) => fetch(`${url}/flotilla.admin.v1.Admin/CloseRoom`, {
        method: 'POST', mode, headers: { 'content-type': type }, body: new Uint8Array([0, 0, 0, 0, 3, 10, 1, 114]),
    }).then(() => {}, () => {})"""

    async def scenario(address):
        async with console_at(address) as console, server_api(f"http://127.0.0.1:{port}") as server:
            await server.room.create_room(api.CreateRoomRequest(name="r"))
            await console.shows("#health", "Healthy")
            other = await console.page.context.new_page()
            # This name resolves to the node, as after DNS rebinding.
            await other.goto(console.url.replace("127.0.0.1", "foreign.test"))
            await expect(other.locator("#connection")).to_contain_text("no admin.token")
            await other.evaluate(close_room, ["", "cors", "application/grpc-web+proto"])
            await other.goto(f"http://127.0.0.1:{port}/demo/")
            await other.evaluate(close_room, [console.url, "cors", "application/grpc-web+proto"])
            await other.evaluate(close_room, [console.url, "no-cors", "text/plain"])
            assert len((await server.room.list_rooms(api.ListRoomsRequest())).rooms) == 1
            response = await other.goto(await other.get_by_text("Open the console").evaluate("link => link.href"))
            assert response.url == f"{console.url}/" and "frame-ancestors 'none'" in response.headers["content-security-policy"]
            await other.evaluate(close_room, ["", "cors", "application/grpc-web+proto"])
            assert not (await server.room.list_rooms(api.ListRoomsRequest())).rooms, "the same call works from the own origin"

    with subprocess.Popen([binary(), "dev", "--port", str(port)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as dev:
        try:
            address = next(found[1] for line in dev.stdout if (found := re.search(r"console +http://(\S+)/", line)))
            assert any("node is up" in line for line in dev.stdout)
            asyncio.run(scenario(address))
        finally:
            dev.terminate()


def test_link_of_the_console_command_signs_in_with_the_generated_token(start):  # noqa: F811
    address = f"127.0.0.1:{free_port()}"
    start(admin={"bind": address}).wait_for()

    async def scenario():
        async with console_at(address) as console:
            await expect(console.page.get_by_label("Admin token")).to_be_focused()
            status, output = start("admin", "--address", address, "console").outcome()
            assert status == 0, output
            tab = await console.page.context.new_page()
            await tab.goto(re.search(r"http://\S+/#token=\S+", output)[0])
            await expect(tab.locator("#health")).to_contain_text("Healthy")

    asyncio.run(scenario())


@pytest.mark.long
def test_console_works_over_tls(tmp_path):
    subprocess.run("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert -subj /CN=a".split(), cwd=tmp_path, check=True)

    async def scenario():
        async with console_at(f"node.test:{node.admin_port}", "https") as console:
            await console.sign_in()
            await console.shows("#health", "Healthy")

    with Cluster.running(nodes=1) as cluster:
        node = cluster.node(1)
        node.stop()
        node.write_config([], {"admin": {"tls": {"cert_file": str(tmp_path / "cert"), "key_file": str(tmp_path / "key")}}})
        node.start()
        cluster.wait(node.healthy, TIMEOUT, "the node restarts")
        asyncio.run(scenario())


@pytest.mark.long
def test_console_reports_the_freeze_death_and_restart_of_its_own_node(own_cluster):
    async def scenario():
        async with console_at(own_cluster.node(1).admin_address) as console:
            await console.sign_in()
            await console.shows("#health", "Healthy")
            with own_cluster.node(2).frozen():
                await console.shows(".box.down", "node 2")
            await console.shows("#health", "Healthy")
            with own_cluster.node(1).frozen():
                await console.shows("#connection", "does not respond", own_cluster.node(3).admin_address)
                await console.has(0, "#health")
            await console.shows("#health", "Healthy")
            for node in own_cluster.nodes:
                node.kill()
            await console.shows("#connection", "does not respond")
            own_cluster.node(1).start()
            await console.shows("#health", "No quorum")
            await console.page.reload()
            await console.shows("#health", "No quorum")
            own_cluster.node(2).start()
            await console.shows("#health", "Degraded", "2 of 3")

    asyncio.run(scenario())


@pytest.mark.long
def test_one_console_shows_and_changes_every_region():
    room = "keynote"
    earlier_token = token(room, "guest-7")

    async def scenario():
        async with (
            console_at(cluster.node(1).admin_address) as console,
            server_api(cluster.url(4)) as server,
            Worker("python").running(cluster.url(4), "helper"),
        ):
            await console.sign_in()
            await console.shows("#health", "Healthy", "7 of 7")
            await console.has(3, ".box.leader")
            for name, value, status in [("region", "nyc", "7"), ("region", "moon", "5"), ("node", "99", "5"), ("node", "x", "3")]:
                assert await console.call("Backup", authorization=f"Bearer {ADMIN_TOKEN}", **{f"flotilla-{name}": value}) == (status, b"")
            ingress = await create_ingress(server, room, name="stage camera")
            async with ffmpeg(ingress.url, ingress.stream_key, kill=True):
                await console.open("rooms", rooms=room)
                await console.shows("#rooms", "Nothing matches")
                await console.press("link", "Region nyc stores 1 matching room")
                await console.shows("#rooms tr", room, "node 4")
                await console.open("ingresses")
                await console.press("link", "see region nyc")
                await console.shows("#ingresses tr", "stage camera", "publishing")
                await server.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=room, agent_name="helper"))
                await console.press("link", "Agents")
                await console.shows("#jobs tr", "helper", "running")
                store = api.S3Upload(bucket="calls", endpoint=f"http://127.0.0.1:{free_port()}", access_key=PRIVATE, secret=PRIVATE)
                await server.egress.start_room_composite_egress(mix(room, store))
                _, body = await console.call("ListEgresses", authorization=f"Bearer {ADMIN_TOKEN}", **{"flotilla-region": "nyc"})
                assert room.encode() in body and PRIVATE.encode() not in body
                async with together(*(Client(cluster.url(node), room, f"guest-{node}") for node in (1, 2, 7))) as guests:
                    await console.open("room", room=room, region="nyc")
                    await console.press("link", "camera")
                    await console.shows('#tree [data-node="4"] li:has(li)', "gateway of fra", "Relay active", "Relay active")
                    await console.check_layout("regions-track")
                    await console.confirm("Mute the camera of obs")
                    await until(lambda: guests[0].named("track_muted"), TIMEOUT, "the mute")
                    await console.confirm("Unmute the camera of obs")
                    await until(lambda: guests[0].named("track_unmuted"), TIMEOUT, "the unmute")
                    await plays(guests[0], "obs")
                    await console.open()
                    await console.shows("#health", "Healthy")
                    await console.check_layout("regions")
                    await console.open("room", room=room, region="nyc")
                    await console.confirm("Remove guest-7")
                    await until(lambda: guests[2].named("disconnected"), TIMEOUT, "the removal")
                    assert (await console.page.request.get(f"{cluster.url(7)}/rtc/validate?access_token={earlier_token}")).status == 401
                    await server.room.forward_participant(api.ForwardParticipantRequest(room=room, identity="obs", destination_room="lobby"))
                    await console.open("participant", room="lobby", identity="obs", region="nyc")
                    await console.shows("main", "forwarded from another room", "camera")
                    await console.has(0, "#tracks button")
            await console.open()
            await console.confirm("Drain node 5")
            await console.shows("#nodes tr", "node 5", "drain", "Resume")
            with cluster.node(7).frozen():
                await console.shows("#health", "Degraded", "Region sin: most other regions cannot reach it")
                await console.check_layout("regions-degraded")
                await console.open("rooms", region="sin")
                await console.shows(".notice", "No node of region sin responds")
            for node in cluster.nodes:
                node.kill()

    settings = {"cluster": {"backup_regions": ["sin", "nyc"]}, "webhook": {"allow_own_addresses": True}, "room": {"revoke_tokens_on_removal": True}}
    with Cluster.running(regions=["fra"] * 3 + ["nyc"] * 3 + ["sin"], settings=settings, colocate=False) as cluster:
        asyncio.run(scenario())


@pytest.mark.long
def test_console_pages_and_searches_2000_rooms_and_2000_viewers():
    """`pytest -s` prints the time of each step."""
    names = [f"room-{number:04}" for number in range(2000)]

    @contextlib.contextmanager
    def timed(what):
        start = time.monotonic()
        yield
        print(f"{what}: {time.monotonic() - start:.2f} s")

    async def mute_publisher():
        """Returns the room of the load. Media for all viewers would leave a small machine no time for the browser."""
        async with server_api(cluster.url(1)) as server:
            while True:
                for room in (await server.room.list_rooms(api.ListRoomsRequest())).rooms:
                    for identity, one in (await participants(cluster.url(1), room.name)).items():
                        if len(one.tracks) == 2 and room.num_participants > 5:
                            for track in one.tracks:
                                request = api.MuteRoomTrackRequest(room=room.name, identity=identity, track_sid=track.sid, muted=True)
                                await server.room.mute_published_track(request)
                            return room.name
                await asyncio.sleep(0.1)

    async def read_pages(console, panel):
        listed, links = [], console.page.locator(f"{panel} td:first-child a")
        button = console.page.locator(panel).get_by_role("button", name="Next")
        while True:
            listed += await links.all_inner_texts()
            if await button.is_disabled():
                return listed
            await button.press("Enter")
            await expect(links.last).not_to_have_text(listed[-1])

    async def scenario():
        room = await asyncio.wait_for(mute_publisher(), TIMEOUT)
        async with console_at(cluster.node(1).admin_address) as console, server_api(cluster.url(1)) as server:
            for name in names:
                await server.room.create_room(api.CreateRoomRequest(name=name, empty_timeout=3600))
            await console.sign_in()
            await expect(console.page.locator("#health")).to_contain_text("Viewers2,000", timeout=180_000)
            with timed("the first page of rooms"):
                await console.open("rooms")
                await console.has(25, "#rooms tbody tr")
            await console.check_layout("many-rooms")
            with timed("all pages of rooms"):
                assert [name for name in await read_pages(console, "#rooms") if name.startswith("room-")] == names
            with timed("a search for a room"):
                await console.page.get_by_role("searchbox").fill("room-1234")
                await expect(console.page.locator("#rooms td:first-child")).to_have_text(["room-1234"])
            with timed("the first page of viewers"):
                await console.open("room", room=room)
                await console.has(25, "#viewers tbody tr")
            with timed("all pages of viewers"):
                viewers = await read_pages(console, "#viewers")
            assert len(viewers) == len(set(viewers)) == 2000
            identity = max(viewers, key=len)
            with timed("a search for a viewer"):
                await console.page.get_by_label("Search viewers").fill(identity)
                await console.has(1, "#viewers tbody tr")
            with timed("a viewer's page"):
                await console.press("link", identity)
                await console.shows("#sessions", "udp")

    with Cluster.running(settings={"room": {"audience_after": 1}}, colocate=False) as cluster:
        urls = ",".join(cluster.url(node).replace("http", "ws") for node in (1, 2, 3))
        options = f"livestream --size 2001 --video-kbps 50 --seconds 600 --url {urls} --api-key {KEY} --api-secret {SECRET}"
        with subprocess.Popen([f"{binary()}-load", *options.split()], cwd=cluster.folder, stdout=subprocess.DEVNULL) as load:
            try:
                asyncio.run(scenario())
            finally:
                load.kill()
                for node in cluster.nodes:
                    node.kill()
