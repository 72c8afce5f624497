"""The console's projects in Chromium: managing one, the selector, and what each role is offered."""

import asyncio
import json
import re

import aiohttp
import pytest
from aiohttp import web
from backend import Receiver, server_api
from cluster import ADMIN_TOKEN, Cluster, free_port
from livekit import api
from media import Client, together, until
from playwright.async_api import expect
from test_console import MARKUP, PRIVATE, TIMEOUT, console_at, quiet_sdk  # noqa: F401

pytestmark = pytest.mark.alone("uses a browser")

OPERATORS_CALLS = {"GetStatus", "ListNodes", "ListRegions"}
ADMINS_CALLS = {"ListApiKeys", "ListProjectWebhooks", "ListAdminTokens"}


@pytest.fixture
def node():
    with Cluster.running(nodes=1, settings={"webhook": {"allow_own_addresses": True}}) as cluster:
        yield cluster


def project(cluster, *arguments):
    """Runs `flotilla project`, and returns the parsed output."""
    return json.loads(cluster.cli("project", "--address", cluster.node(1).admin_address, "--token", ADMIN_TOKEN, "--json", *arguments).stdout)


def join_token(key, secret, room, identity):
    return api.AccessToken(key, secret).with_identity(identity).with_grants(api.VideoGrants(room_join=True, room=room)).to_jwt()


class ProjectReceiver(Receiver):
    def __init__(self, key, secret):
        super().__init__()
        self.check = api.WebhookReceiver(api.TokenVerifier(key, secret))

    async def take(self, request):
        event = self.check.receive(await request.text(), request.headers["Authorization"])
        self.events[request.path, event.id] = event
        return web.Response()


def button(console, name):
    return console.page.get_by_role("button", name=name, exact=True)


async def submit(console, action, values=None):
    """Opens an action's dialog, sets its fields by their labels, and confirms it."""
    await button(console, action).click()
    for label, value in (values or {}).items():
        field = console.page.locator("dialog").get_by_label(label)
        if value is True:
            await field.check()
        elif await field.evaluate("field => field.tagName") == "SELECT":
            await field.select_option(value)
        else:
            await field.fill(value)
    await console.page.click("dialog .primary")


async def change(console, action, values=None):
    await submit(console, action, values)
    await console.has(0, "dialog")


async def dismiss(console, *texts):
    await console.shows("dialog", *texts)
    await console.has(0, "#markup")
    await console.page.keyboard.press("Escape")
    await console.has(0, "dialog")


async def take_secrets(console):
    await console.shows("dialog", "never shown again")
    secrets = await console.page.locator(".secret").all_inner_texts()
    await dismiss(console)
    assert secrets[-1] not in await console.page.content()
    return secrets


async def check_settings(console, cluster):
    await change(console, "Change the limits of acme", {"Rooms": "1", "Participants": "50", "Phone numbers": "+15550100, +15550101"})
    await console.shows("#limits", "0 of 50", "0 of 1", "+15550100, +15550101")
    await submit(console, "Change the settings of acme", {"Room presets": "{"})
    await dismiss(console, "The room presets are not valid")
    await change(console, "Change the settings of acme", {"Remote unmute": "on", "Room presets": json.dumps({MARKUP: {"maxParticipants": 4}})})
    await console.shows("#settings", "as in the configuration", "Remote unmuteon", MARKUP)
    # A dialog undoes no change that was made while it was open.
    await button(console, "Change the limits of acme").click()
    project(cluster, "set", "acme", "--max-recordings", "7")
    await console.page.get_by_label("private addresses").check()
    await console.page.click("dialog .primary")
    await console.shows("#limits", "0 of 50", "0 of 7", "Private addressesallowed")


async def check_webhook(console, key, secret):
    port = free_port()
    await submit(console, "Add a webhook", {"URL": f"http://127.0.0.1:{port}/{PRIVATE}", "Only these events": "<i>"})
    await dismiss(console, 'No event is called "<i>"')
    await change(console, "Add a webhook", {"URL": f"http://127.0.0.1:{port}/{PRIVATE}", "Only these events": "room_started"})
    await console.shows("#receivers tr", f"127.0.0.1:{port}", "room_started")
    assert PRIVATE not in await console.page.content()
    async with ProjectReceiver(key, secret).at(port) as receiver:
        await submit(console, re.compile("^Test webhook"))
        await dismiss(console, "Delivered", "200")
        await receiver.has("room_started", "flotilla-webhook-test", f"/{PRIVATE}")
    await submit(console, re.compile("^Test webhook"))
    await dismiss(console, "Not delivered")
    await change(console, re.compile("^Delete webhook"))
    await console.shows("#receivers", "No webhook was added")


def test_operator_manages_a_project_from_creation_to_deletion(node):
    imported = MARKUP.replace(" ", ""), "s" * 32

    async def admits(http, key, secret):
        return (await http.get(f"{node.url(1)}/rtc/validate?access_token={join_token(key, secret, 'r', 'anna')}")).ok

    async def scenario():
        async with console_at(node.node(1).admin_address, takes_screenshots=False) as console, aiohttp.ClientSession() as http:
            await console.sign_in()
            await console.press("link", "Projects")
            await console.shows("#projects tr", "default", "active")
            await console.has(0, "#project-bar")
            await submit(console, "Create a project", {"Name": MARKUP})
            await dismiss(console, "A name has 1 to 64")
            await change(console, "Create a project", {"Name": "acme"})
            await console.shows("#project-bar", "acme")
            await check_settings(console, node)

            await submit(console, "Create a key")
            key, secret = await take_secrets(console)
            await check_webhook(console, key, secret)
            await change(console, "Import a key", {"API key": imported[0], "Secret": imported[1]})
            await console.shows("#keys", key, imported[0])
            await console.has(0, "#markup")
            assert await admits(http, *imported)
            await change(console, f"Delete key {imported[0]}")
            assert not await admits(http, *imported)

            await submit(console, "Create a token", {"Name": "support", "Role": "2"})
            (token,) = await take_secrets(console)
            await console.shows("#tokens tr", "support", "moderator")
            assert b"support" in (await console.call("GetAccess", authorization=f"Bearer {token}"))[1]
            await change(console, "Delete token support")
            assert await console.call("GetAccess", authorization=f"Bearer {token}") == ("16", b"")

            await change(console, "Suspend project acme")
            await console.shows("#project-bar", "suspended")
            assert not await admits(http, key, secret)
            await change(console, "Resume project acme")
            async with together(Client(node.url(1), "r", "anna", jwt=join_token(key, secret, "r", "anna"))) as (anna,):
                await console.press("link", "Projects")
                await console.shows("#projects tr", "acme", "active", "1 of 50", "1 of 1")
                await console.press("link", "acme")
                await submit(console, "Delete project acme")
                await console.shows("dialog [role=alert]", "which its deletion ends")
                assert not anna.named("disconnected")
                await console.page.get_by_label("End its calls").check()
                await console.page.click("dialog .primary")
                await until(lambda: anna.named("disconnected"), TIMEOUT, "the call ends")
            await console.has(1, "#projects tbody tr")
            await console.has(0, "#project-bar, .notice")

    asyncio.run(scenario())


def test_selector_finds_a_project_and_shows_nothing_of_the_earlier_one(node):
    ids = [project(node, "create", f"team@{number:02}")["id"] for number in range(26)]
    key = project(node, "key", "create", "team@25")

    async def scenario():
        async with (
            console_at(node.node(1).admin_address, takes_screenshots=False) as console,
            server_api(node.url(1)) as default,
            api.LiveKitAPI(node.url(1), key["api_key"], key["secret"]) as team,
        ):
            await default.room.create_room(api.CreateRoomRequest(name="ours"))
            await team.room.create_room(api.CreateRoomRequest(name="theirs"))
            await console.sign_in()
            await console.press("link", "Rooms")
            await console.shows("#rooms", "ours")
            await console.press("button", "default")
            await console.has(25, "#choices tbody tr")
            await console.press("button", "Next")
            await console.has(2, "#choices tbody tr")

            answers = asyncio.Event()

            async def hold(route):
                await answers.wait()
                await route.fallback()

            await console.page.route(re.compile("/(ListRooms|GetProject)$"), hold)
            await console.press("link", "team@25")
            await console.shows("#rooms", "Loading")
            await expect(console.page.locator("main")).not_to_contain_text(re.compile("ours|default"))
            answers.set()
            await console.shows("main", "team@25", "theirs")
            await console.press("link", "theirs")
            await console.page.reload()
            await console.shows("#room", "Participants")
            assert ids[25] in console.page.url

            await console.press("button", "team@25")
            await console.search("projects", "@07")
            await console.has(1, "#choices tbody tr")
            await console.press("link", "team@07")
            await console.shows("main", "team@07", "stores no room")
            await console.open("rooms", project="team@25")
            await console.shows("#rooms", "theirs")
            await console.open(project=MARKUP + "\u202e")
            await console.shows("#project-bar", MARKUP + "\\u202e", "does not exist")
            await console.shows("#health", "Healthy")

    asyncio.run(scenario())


def test_each_role_is_offered_only_what_it_may_do(node):
    project(node, "create", "acme")
    key = project(node, "key", "create", "acme")
    jwt = join_token(key["api_key"], key["secret"], "standup", "anna")
    moderation = ["Close room", "Remove", "Mute"]
    # Each role has a scope, its buttons in a room and on the project's page, and the calls that it lacks.
    roles = [
        ("viewer", [], [], [], OPERATORS_CALLS | ADMINS_CALLS),
        ("moderator", ["--project", "acme"], moderation, [], OPERATORS_CALLS | ADMINS_CALLS),
        ("admin", ["--project", "acme"], moderation, ["Change", "Delete", "Create", "Import", "Add", "Delete", "Delete", "Create"], OPERATORS_CALLS),
    ]
    tokens = {role: node.admin(*scope, "token", "create", f"a-{role}", "--role", role)["token"] for role, scope, *_ in roles}

    async def scenario():
        async with console_at(node.node(1).admin_address, takes_screenshots=False) as console, together(Client(node.url(1), "standup", "anna", jwt=jwt)) as (anna,):
            await anna.publish_tone(440)
            calls, buttons = set(), console.page.locator("main button:not(#project-bar *)")
            console.page.on("request", lambda request: calls.add(request.url.rsplit("/", 1)[1]))
            for role, scope, in_room, in_project, lacking in roles:
                await console.open()
                await console.sign_in(tokens[role])
                await console.shows("h1", "Rooms")
                await expect(console.page.locator("#top nav a")).to_have_text(["Rooms", "Calls", "Activity", "Projects"])
                if not scope:
                    await console.press("button", "default")
                    await console.press("link", "acme")
                await console.press("link", "standup")
                await console.shows("main", "anna", "microphone")
                await expect(buttons).to_have_text(in_room)
                await console.press("link", "Projects")
                await console.has(1 if scope else 2, "#projects tbody tr")
                await console.has(0 if scope else 1, "#project-bar")
                await expect(buttons).to_have_count(0)
                await console.press("link", "acme")
                await console.shows("#limits", "Participants1")
                await expect(buttons).to_have_text(["Download CSV", *in_project])
                await console.has(0, ".notice, #connection")
                assert not calls & lacking
                if role != "admin":
                    await console.press("button", "Sign out")
            await change(console, "Change the settings of acme", {"A join creates": "off"})
            await console.open("room", room="standup")
            await console.confirm("Mute the microphone of anna")
            await console.open("rooms", project="default")
            await console.shows("#rooms .notice", "does not exist")
            await console.open("project")
            await submit(console, "Delete token a-admin")
            await console.shows("#sign-in", "Admin token")

    asyncio.run(scenario())
