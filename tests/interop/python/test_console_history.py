"""The console's history in Chromium: finding a call, its timeline, usage and erasure. Also what it offers for participants and webhooks.

The long tests write screenshots to `artifacts/console`."""

import asyncio
import contextlib
import csv
import datetime
import re

import aiohttp
import pytest
from aiohttp import web
from backend import Receiver, join_token, server_api
from cluster import Cluster, free_port
from livekit import api
from media import KEY, Client, together, token, until
from playwright.async_api import expect
from recordings import lossy_uplink
from test_console import MARKUP, TIMEOUT, console_at, quiet_sdk  # noqa: F401
from test_console_projects import button, change, dismiss, project, submit
from test_console_projects import join_token as project_token
from test_js import demo_at
from test_recording import mix

pytestmark = pytest.mark.alone("uses a browser")

WITH_AND_WITHOUT_SCREENSHOTS = pytest.mark.parametrize("takes_screenshots", [False, pytest.param(True, marks=pytest.mark.long)], ids=["plain", "screenshots"])


@contextlib.contextmanager
def running(**options):
    """Ends with a kill, because a drain would wait for the clients that have no media."""
    with Cluster.running(**options) as cluster:
        try:
            yield cluster
        finally:
            for node in cluster.nodes:
                node.kill()


@contextlib.asynccontextmanager
async def signed_in(cluster, takes_screenshots=False, **token):
    async with console_at(cluster.node(1).admin_address, takes_screenshots=takes_screenshots) as console:
        await console.sign_in(**token)
        await console.shows("#top nav", "Calls")
        yield console


async def join(http, url, jwt):
    """Joins without media, and returns the WebSocket."""
    socket = await http.ws_connect(f"{url}/rtc?protocol=15&access_token={jwt}")
    await socket.receive_bytes()
    return socket


async def admits(http, url, jwt):
    return (await http.get(f"{url}/rtc/validate?access_token={jwt}")).ok


def calls_of(console, method):
    """Returns a list that gets each further request of this RPC."""
    requests = []
    console.page.on("request", lambda request: request.url.endswith(f"/{method}") and requests.append(request))
    return requests


async def check_search(console, room, sid):
    await console.open("rooms", rooms="anna")
    await console.shows("#rooms", "Nothing matches")
    await console.shows("#latest-calls tr", room, "ended")
    await console.check_layout("rooms-and-calls")
    await console.press("link", "Show all in Calls")
    await expect(console.page.locator("#calls td:first-child")).to_have_text([room])
    for text, found in [("ann", []), (MARKUP, [room]), ("lob", ["lobby"]), (sid, [room]), ("", ["lobby", room])]:
        await console.page.get_by_label("Search calls").fill(text)
        await expect(console.page.locator("#calls td:first-child")).to_have_text(found)
    await console.shows("#calls tr", "lobby", "running")
    await console.check_layout("calls")
    now = datetime.datetime.now().astimezone()
    for label, hours, found in [("From", 1, ["lobby"]), ("From", -1, ["lobby", room]), ("To", -0.5, []), ("To", 1, ["lobby", room])]:
        await console.page.get_by_label(label, exact=True).fill(f"{now + datetime.timedelta(hours=hours):%Y-%m-%dT%H:%M}")
        await expect(console.page.locator("#calls td:first-child")).to_have_text(found)
    await console.page.reload()
    await expect(console.page.get_by_label("To", exact=True)).to_have_value(f"{now + datetime.timedelta(hours=1):%Y-%m-%dT%H:%M}")
    await console.press("link", room)


async def check_timeline(console):
    await console.shows("#diagnosis.bad", "Bad uplink from anna to node 2", "loss")
    await console.has(1, ".lanes")
    await console.has(3, ".lane.stay")
    await console.shows(".gaps", "incomplete", "node 3")
    await expect(console.page.locator(".lane .bar.gap").first).to_be_visible()
    ben = console.page.locator(".lane.stay", has_text="ben")
    await expect(ben).to_contain_text("unknown")
    takeover = ben.get_by_role("img", name=re.compile("takeover .from node 3")).first
    marks = [ben.get_by_role("img", name="joined"), takeover, ben.get_by_role("img", name="left")]
    joined, moved, left = [(await mark.bounding_box())["x"] for mark in marks]
    assert joined < moved < left
    uplink = console.page.locator(".lane.stay:has-text('anna') + .lane.hop")
    await expect(uplink).to_contain_text(re.compile(r"uplink to node 2[12]\d\.\d\s% loss"))
    assert await uplink.locator("path.loss").get_attribute("d")
    await console.has(0, ".lane.stay:has-text('anna') .takeover")
    await expect(console.page.locator("path.delay:not([d=''])").first).to_be_attached()
    await console.shows("#stays tr", "anna", "bad", "uplink from anna", "client initiated")
    await console.shows("#events tr", "joined", MARKUP)
    await console.check_layout("call")
    await takeover.hover()
    await expect(ben.locator(".reading")).to_contain_text("takeover")
    await uplink.locator(".faulty").first.hover()
    await expect(uplink.locator(".reading")).to_contain_text("loss")
    await console.tab_to("slider", "Time on the timeline")
    await console.page.keyboard.press("End")
    await console.shows(".lane.room .reading", "room ended")


async def check_usage(console):
    await console.open("project")
    await console.shows("#usage .totals", "Connection minutes", "kB", "Calls2")
    await expect(console.page.locator("#usage figure:has(.recharts-bar-rectangle path)")).to_have_count(3)
    await console.check_layout("usage")
    async with console.page.expect_download() as download:
        await console.press("button", "Download CSV")
    file = await download.value
    assert re.fullmatch(r"usage-default-[\d-]+\.csv", file.suggested_filename)
    days = [row for row in csv.DictReader((await file.path()).read_text().splitlines()) if row["kind"] == "all"]
    assert sum(int(row["sessions"]) for row in days) == 2 and sum(int(row["bytes_in"]) for row in days) > 0
    await console.page.get_by_label("To", exact=True).fill("2020-01-31")
    await console.shows("#usage", "no call on these days")


async def check_erasure(console, room, sid):
    await console.open("call", session=sid)
    await submit(console, f"Erase person {MARKUP}", {"Rewrite": True})
    await console.shows("dialog", "Erased from 1 call", "Node 3 has not rewritten", "What remains", "backups")
    await console.check_layout("erased")
    await dismiss(console)
    await console.has(2, ".lane.stay")
    await expect(console.page.locator("main")).not_to_contain_text(MARKUP)
    # Without the bad hop, only the gap is left.
    await submit(console, "Erase person anna")
    await dismiss(console, "Erased from 1 call")
    await console.shows("#diagnosis.warning", "Unknown", "node 3")
    await submit(console, f"Erase call {sid}")
    await dismiss(console, "Erased from 1 call", "within an hour")
    await console.has(0, "#timeline")
    await console.shows(".notice", sid)
    await console.press("link", "Calls")
    await expect(console.page.locator("#calls td:first-child")).to_have_text(["lobby"])
    await submit(console, "Erase person by identity", {"Exact identity": "stranger"})
    await dismiss(console, "no such call or participant")


@WITH_AND_WITHOUT_SCREENSHOTS
def test_ended_call_is_found_explained_billed_and_erased(takes_screenshots):
    room = "standup"

    async def scenario():
        async with server_api(cluster.url(1)) as server, lossy_uplink(cluster.node(2), 0.2, (0.02, 0.02)) as (lossy_url, _):
            sid = (await server.room.create_room(api.CreateRoomRequest(name=room))).sid
            await server.room.create_room(api.CreateRoomRequest(name="lobby"))
            async with contextlib.AsyncExitStack() as browser:
                async with together(Client(lossy_url, room, "anna"), Client(cluster.url(3), room, "ben"), Client(cluster.url(1), room, MARKUP)) as (anna, *_):
                    await anna.publish_tone(440)
                    console = await browser.enter_async_context(signed_in(cluster, takes_screenshots))
                    await console.open("room", room=room)
                    await console.press("link", "Timeline")
                    await console.shows("#call", "running")
                    await console.shows("#diagnosis", "Bad uplink from anna")
                    await console.check_layout("running-call")
                    cluster.node(3).kill()
                    await until(lambda: cluster.homes(room).get("ben") != 3, TIMEOUT, "the takeover")
                await server.room.delete_room(api.DeleteRoomRequest(room=room))
                await check_search(console, room, sid)
                await check_timeline(console)
                await console.press("link", "anna")
                await console.shows("main", "has left the room", "Bad uplink from anna")
                await console.has(0, ".notice:has-text('does not exist')")
                await console.check_layout("departed")
                await console.press("link", "Timeline")
                await console.shows("#call", sid)
                await check_usage(console)
                await check_erasure(console, room, sid)

    with running(colocate=False) as cluster:
        asyncio.run(scenario())


async def check_loading(console):
    answers = asyncio.Event()

    async def hold(route):
        await answers.wait()
        await route.fallback()

    await console.page.route("**/ListNodes", hold)
    await console.page.reload()
    await console.shows("#health", "Loading", "Nodes up…")
    await console.has(0, ".box.down")
    answers.set()
    await console.shows("#health", "Healthy", "1 of 1")


async def check_back(console, server):
    for number in range(26):
        await server.room.create_room(api.CreateRoomRequest(name=f"z-{number:02}"))
    await console.press("link", "Rooms")
    await button(console, "Next").click()
    await console.page.get_by_role("link", name="z-25").click()
    await console.shows("h1", "z-25")
    await console.page.go_back()
    await console.shows("#rooms", "z-25", "Page 2")
    await console.page.reload()
    await console.shows("#rooms", "z-25", "Page 2")
    await console.open("calls")
    await console.press("link", "Rooms")
    await console.shows("#rooms", "z-00", "Page 1")


async def check_double_click(console, cluster):
    """A key's secret is shown once, so the second click must neither create another key nor close the dialog."""
    project(cluster, "create", "acme")
    await console.open("project", project="acme")
    created = calls_of(console, "CreateApiKey")
    await button(console, "Create a key").click()
    await console.page.locator("dialog .primary").click(click_count=2)
    await console.shows("dialog", "never shown again")
    await console.page.locator("dialog footer button").dispatch_event("click", {"detail": 2})
    await dismiss(console, "never shown again")
    assert len(created) == 1
    await button(console, "Create a key").click()
    # The second click on the first button may hit the dialog.
    await console.page.locator("dialog .primary").dispatch_event("click", {"detail": 2})
    await console.shows("dialog .primary", "Create")
    assert len(created) == 1
    await console.page.locator("dialog form").evaluate("form => { form.requestSubmit(); form.requestSubmit(); }")
    await dismiss(console, "never shown again")
    assert len(created) == 2


async def check_webhooks(console, receiver, room):
    def delivered():
        return sorted(event.participant.identity for event in receiver.of(room) if event.event == "participant_joined")

    await console.open("webhooks")
    for identity in ("anna", "annabel", MARKUP):
        await console.shows("#webhooks tr", "participant_joined", "EV_", identity, "refused")
    await console.shows("#webhooks tr", "track_published", "TR_", "anna", "refused")
    await console.check_layout("refused-webhooks")
    receiver.answer = None
    await console.search("undelivered events", "anna")
    await console.has(3, "#webhooks tbody tr")
    await console.confirm("Resend all matches of “anna”")
    await until(lambda: delivered() == ["anna", "annabel"], TIMEOUT, "the matching events")
    await console.open("webhooks")
    await console.shows("#webhooks tr", MARKUP, "refused")
    await console.confirm("Resend all refused events")
    await until(lambda: MARKUP in delivered(), TIMEOUT, "the other event")


async def check_unmute(console, room):
    await console.open("room", room=room)
    await console.confirm("Mute the microphone of anna")
    for view in ("room", "participant"):
        await console.open(view, room=room, identity="anna")
        await console.shows("#tracks tr", "muted", "Only its publisher")
        await console.has(0, "#tracks button")


@WITH_AND_WITHOUT_SCREENSHOTS
def test_searches_lists_and_actions_do_what_they_seem_to(tmp_path, takes_screenshots):
    room, port, receiver = "standup", free_port(), Receiver()
    settings = {"room": {"audience_after": 2}, "recording": {"directory": str(tmp_path)}, "webhook": {"urls": [f"http://127.0.0.1:{port}"], "api_key": KEY}}
    earlier_token = token(room, "annabel")

    async def refuse(_, event):
        return web.Response(status=400) if event.event in ("participant_joined", "track_published") else None

    async def scenario():
        receiver.answer, url = refuse, cluster.url(1)
        async with receiver.at(port), server_api(url) as server, aiohttp.ClientSession() as http, signed_in(cluster, takes_screenshots) as console:
            speakers = [Client(url, room, identity) for identity in ("anna", "annabel", MARKUP)]
            async with together(*speakers) as (anna, *_), together(Client(url, room, "vera", can_publish=False)):
                await anna.publish_tone(440)
                await check_loading(console)
                await check_back(console, server)
                await console.open("room", room=room)
                await console.shows("#viewers", "vera")
                await console.open("rooms", rooms="vera")
                await expect(console.page.locator("#rooms td:first-child")).to_have_text([room])
                await check_webhooks(console, receiver, room)
                for name in ("minutes.ogg", "other.ogg"):
                    await server.egress.start_room_composite_egress(mix(room, filepath=name))
                await console.open("recordings", recordings="minutes.og")
                await expect(console.page.locator("#recordings td:first-child")).to_have_text([re.compile("minutes.ogg")])
                await check_unmute(console, room)
            await server.room.delete_room(api.DeleteRoomRequest(room=room))
            await console.open("participant", room=room, identity="annabel")
            await console.shows("#absent", "has left the room")
            await expect(console.page.locator("main")).not_to_contain_text("does not exist")
            assert await admits(http, url, earlier_token)
            await console.confirm("Revoke tokens of annabel")
            assert not await admits(http, url, earlier_token)
            await check_double_click(console, cluster)

    with running(nodes=1, settings=settings) as cluster:
        asyncio.run(scenario())


@pytest.mark.long
def test_projects_viewer_pages_through_a_large_call_and_sees_only_its_own_history():
    identities = [f"guest-{number:02}" for number in range(27)]

    async def scenario():
        async with aiohttp.ClientSession() as http:
            sockets = [await join(http, cluster.url(1), project_token(key["api_key"], key["secret"], "keynote", identity)) for identity in identities]
            sockets.append(await join(http, cluster.url(1), join_token("other", identities[0])))
            async with signed_in(cluster, text=viewer) as console:
                await console.press("link", "Calls")
                await expect(console.page.locator("#calls td:first-child")).to_have_text(["keynote"])
                await console.has(0, "main button")
                await console.press("link", "keynote")
                for first in (0, 10, 20):
                    await expect(console.page.locator(".lane.stay .label")).to_have_text(identities[first : first + 10])
                    await console.has(len(identities[first : first + 10]), ".lane.stay [title^=joined]")
                    await console.page.locator("#timeline").get_by_role("button", name="Next").press("Enter")
                await console.page.locator("#events").get_by_role("button", name="Next").click()
                await console.shows("#events", identities[-1], "Page 2")
                await console.has(0, "main button:has-text('Erase')")
                await console.page.get_by_label("Search timeline").fill("t-17")
                await expect(console.page.locator(".lane.stay .label")).to_have_text(["guest-17"])
                await console.page.get_by_label("Search events").fill("guest-17")
                await expect(console.page.locator("#events td:nth-child(3)")).to_have_text(["guest-17"])
                await console.open("project")
                await console.shows("#usage .totals", "Calls1")
                await console.shows("#usage button", "Download CSV")

    with running(nodes=1) as cluster:
        project(cluster, "create", "acme")
        key = project(cluster, "key", "create", "acme")
        viewer = cluster.admin("--project", "acme", "token", "create", "support", "--role", "viewer")["token"]
        asyncio.run(scenario())


@pytest.mark.parametrize("state", ["turned off", pytest.param("unavailable", marks=pytest.mark.long)])
def test_each_page_says_that_it_has_no_history(state):
    history = {"retention": "0s"} if state == "turned off" else {"database_url": f"postgres://flotilla@127.0.0.1:{free_port()}/flotilla"}

    async def scenario():
        async with signed_in(cluster) as console:
            for view, query in [("calls", {}), ("call", {"session": "RM_aaaaaaaaaaaa"}), ("project", {}), ("rooms", {"rooms": "anna"})]:
                await console.open(view, **query)
                await console.shows(".notice", f"History is {state}")
                await console.has(0, "#connection, button:has-text('Erase'), button:has-text('CSV')")

    with running(nodes=1, settings={"history": history}) as cluster:
        asyncio.run(scenario())


@pytest.mark.long
def test_moderator_reaches_a_participant_in_another_region():
    room = "keynote"
    settings = {"cluster": {"backup_regions": ["sin", "nyc"]}, "room": {"enable_remote_unmute": True}}

    async def scenario():
        async with signed_in(cluster, True, text=moderator) as console, together(Client(cluster.url(2), room, "anna")) as (anna,):
            await anna.publish_tone(440)
            await console.open("rooms", rooms="anna")
            await console.shows("main", "Nothing matches", "Region nyc stores 1 matching room", room, "running")
            await console.page.locator("#latest-calls").get_by_role("link", name=room).click()
            await console.press("link", "Open the room")
            await console.shows("main", "which stores the room", "anna", "Remove")
            await console.page.go_back()
            await console.press("link", "anna")
            await console.shows("#participant", "node 2")
            assert "region" not in console.page.url
            await console.shows("#elsewhere a", "region nyc")
            await console.check_layout("other-region")
            await console.confirm("Mute the microphone of anna")
            await console.confirm("Unmute the microphone of anna")
            await console.shows("#tracks tr", "live")
            await console.confirm("Remove anna")
            await until(lambda: anna.named("disconnected"), TIMEOUT, "the removal")
            await console.shows("#absent", "has left the room")
            with cluster.node(2).frozen():
                await console.shows(".notice", "may be in region nyc")

    with running(regions=["fra", "nyc", "sin"], settings=settings) as cluster:
        moderator = cluster.admin("token", "create", "support", "--role", "moderator")["token"]
        asyncio.run(scenario())


@pytest.mark.long
def test_demo_page_calls_a_drain_a_drain(tmp_path):
    async def scenario():
        async with console_at(admin_address) as console:
            demo = await console.page.context.new_page()
            await demo.goto(f"{url}?node=1")
            await demo.get_by_role("button", name="Start the call").click()
            await expect(demo.locator("#frames .row")).to_have_count(3)
            await change(console, "Drain node 2")
            await expect(demo.locator("#guide")).to_contain_text(re.compile("Node 2 (is draining|was drained)"))
            assert not await demo.locator("#cluster .node.down").count()
            await expect(demo.locator("#frames .mark")).to_have_text("node 2 was drained")
            await expect(demo.locator("#failover")).to_contain_text("Times count from the drain of node 2")
            await expect(demo.locator("#guide")).to_contain_text("Node 2 was drained, and the call continued")
            assert "crash" not in await demo.inner_text("main")

    with demo_at(tmp_path) as (url, admin_address):
        asyncio.run(scenario())
