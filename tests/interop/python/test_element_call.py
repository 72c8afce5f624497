"""The real Element Call with Synapse behind nginx, through a kill. `tests/setup.sh long` installs them."""

import asyncio
import contextlib
import itertools
import json
import os
import time

import pytest
from backend import Receiver
from cluster import ROOT, Cluster, free_port
from livekit import api
from matrix_site import MatrixSite
from media import KEY
from playwright.async_api import async_playwright

pytestmark = [pytest.mark.long, pytest.mark.alone("uses a browser")]

CHROMIUM_FLAGS = [
    "--disable-gpu",
    "--use-fake-ui-for-media-stream",
    "--use-fake-device-for-media-stream=fps=10",
    # The page must reach no other host, such as a public STUN server.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1",
]
# Records when the other user's tile gets a frame. Only a decrypted frame gets that far.
RECORD_FRAMES = """
    window.frameTimes = [];
    const counts = new WeakMap();
    setInterval(() => {
      for (const video of document.querySelectorAll('video')) {
        const track = video.srcObject?.getVideoTracks()[0];
        if (!track || track.label.startsWith('fake_device')) continue;
        const count = video.getVideoPlaybackQuality().totalVideoFrames;
        if (count > counts.get(video)) frameTimes.push(Date.now() / 1000);
        counts.set(video, count);
      }
    }, 50);
"""


@pytest.fixture
def webhook_port():
    return free_port()


@pytest.fixture
def matrix_cluster(webhook_port):
    webhook = {"api_key": KEY, "urls": [f"http://127.0.0.1:{webhook_port}/"]}
    with Cluster.running(settings={"room": {"auto_create": False}, "webhook": webhook}) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def chromium(site):
    async with async_playwright() as playwright:
        program = os.environ.get("FLOTILLA_CHROMIUM", "/usr/bin/chromium")
        # Chromium finds the site's CA through HOME.
        browser = await playwright.chromium.launch(executable_path=program, args=CHROMIUM_FLAGS, env={**os.environ, "HOME": str(site.folder)})
        try:
            yield browser
        except Exception:
            for number, context in enumerate(browser.contexts):
                await context.pages[0].screenshot(path=ROOT / f"artifacts/element-call-{number}.png")
            raise
        finally:
            await browser.close()


async def join_call(browser, site, room, user):
    session = {"origin": site.url, "localStorage": [{"name": "matrix-auth-store", "value": json.dumps(user)}]}
    page = await browser.new_page(
        storage_state={"origins": [session]}, permissions=["camera", "microphone"], viewport={"width": 640, "height": 480}
    )
    page.set_default_timeout(90_000)
    page.on("console", lambda message: message.type in ("warning", "error") and print(user["user_id"], message.text[:300]))
    await page.add_init_script(RECORD_FRAMES)
    await page.goto(f"{site.url}/room#?roomId={room}&perParticipantE2EE=true")
    await page.get_by_test_id("lobby_joinCall").click()
    return page


async def wait_for_video(pages):
    since = time.time()
    for page in pages:
        await page.wait_for_function("since => frameTimes.filter(at => at > since).length >= 30", arg=since, polling=200)


async def longest_pause(page, since):
    return max(later - earlier for earlier, later in itertools.pairwise(await page.evaluate("frameTimes")) if later > since)


async def encrypted_tracks(site, room):
    """Returns the sids of the encrypted tracks by participant sid. A full reconnect changes them."""
    async with site.server_api() as server:
        listed = await server.room.list_participants(api.ListParticipantsRequest(room=room))
    return {one.sid: {track.sid for track in one.tracks if track.encryption == api.Encryption.GCM} for one in listed.participants}


def test_element_call_survives_a_kill_of_its_node(matrix_cluster, webhook_port, tmp_path):
    async def scenario():
        site = MatrixSite(matrix_cluster, tmp_path)
        async with Receiver().at(webhook_port) as webhooks, site.running(), chromium(site) as browser:
            anna, ben = await site.register("anna"), await site.register("ben")
            matrix_room = await site.create_encrypted_room(anna, ben)
            room = site.livekit_room(matrix_room)
            pages = [await join_call(browser, site, matrix_room, user) for user in (anna, ben)]
            await wait_for_video(pages)
            tracks = await encrypted_tracks(site, room)
            assert [len(sids) for sids in tracks.values()] == [2, 2]
            memberships = await site.call_memberships(matrix_room, anna)
            assert set(memberships) == {anna["user_id"], ben["user_id"]}

            assert set(matrix_cluster.homes(room).values()) == {1}
            # Element Call may abandon a first connection while it joins, so only later events count.
            earlier_events = webhooks.names(room)
            killed_at = time.time()
            await asyncio.to_thread(matrix_cluster.node(1).kill)
            # Media continues before the resume ends, so a failed resume shows only later.
            await asyncio.sleep(20)
            await wait_for_video(pages)
            print("longest pauses of the video:", [f"{await longest_pause(page, killed_at):.1f} s" for page in pages])
            assert await encrypted_tracks(site, room) == tracks
            assert await site.call_memberships(matrix_room, anna) == memberships
            # lk-jwt-service would end a user's membership on any `participant_left`.
            assert webhooks.names(room) == earlier_events

            # This proves that the surviving nodes do report a departure.
            webhooks.events.clear()
            await pages[1].get_by_test_id("incall_leave").dispatch_event("click")
            await webhooks.has("participant_left", room)

    asyncio.run(scenario())
