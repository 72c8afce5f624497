"""A project's keys, suspension, deletion, limits, presets, webhooks, phone numbers and metrics."""

import asyncio
import codecs
import dataclasses
import json
import os
import re

import pytest
from cluster import free_port
from differential.clients import peer, resume, signal, upgrade_status
from livekit import api
from livekit.protocol import models
from media import KEY, until, without_sdk_logs
from projects import EXHAUSTED, OWN_ADDRESSES, TIMEOUT, UNAUTHENTICATED, Project, ProjectReceiver, attempt, cli, play, refusal, rpc, running
from test_access import JOIN
from test_crossings_viewers import at
from test_key_removal import assert_admits_nothing, assert_only_resumes
from test_metrics import get
from whip import create, offer, send

IMPORTED_SECRET = "the secret that a customer brings along"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {
        "recording": {"directory": str(tmp_path_factory.mktemp("recordings"))},
        "room": {"room_configurations": {"configured": {"max_participants": 9}}},
        "webhook": OWN_ADDRESSES,
    }
    with running(settings=settings, metrics=True) as cluster, without_sdk_logs():
        yield cluster


@pytest.fixture
def acme(cluster, room):
    return Project.create(cluster, room)


@pytest.fixture(scope="module")
def beta(cluster):
    """A project without settings, which those of another must not affect."""
    return Project.create(cluster, "beta")


def keys_of(project):
    return [one["api_key"] for one in cli(project.cluster, "project", "key", "list", project.name)["keys"]]


async def validations(run, jwt):
    """Returns the statuses of all nodes for a join token."""
    return {(await run.cluster.get(node.number, f"/rtc/validate?access_token={jwt}"))[0] for node in run.cluster.nodes}


def test_project_needs_a_plain_name_of_its_own(cluster, acme):
    for name in acme.name, "default", "p_000000000000", "two words", "a/b", "", "n" * 65:
        assert refusal(cluster, "project", "create", name)
    for node, name in enumerate([acme.name, acme.id], 2):
        assert cli(cluster, "project", "show", name, node=node)["id"] == acme.id
    names = [one["name"] for one in cli(cluster, "project", "list")["projects"]]
    assert names[0] == "default" and names.count(acme.name) == 1
    for words in ["suspend"], ["delete", "--yes"], ["set", "--max-rooms", "1"]:
        assert "configuration file" in refusal(cluster, "project", *words, "default")


def test_deleted_key_admits_nobody_at_once_but_its_session_resumes(cluster, acme, room):
    async def scenario(run):
        successor = acme.with_new_key()
        assert await validations(run, successor.signed(sub="ben", video={"roomJoin": True, "room": room})) == {200}
        assert keys_of(acme) == [acme.key, successor.key]
        original = run.token("anna", roomAdmin=True)
        anna = await signal(run, "anna", roomAdmin=True)
        anna.tokens = [original, await anna.next("refresh_token")]

        cli(cluster, "project", "key", "delete", acme.name, acme.key)

        assert await validations(run, original) == {401}
        assert await upgrade_status(run, "/agent", run.worker_token()) == 401
        await assert_only_resumes(run, anna)
        run.project = successor
        assert await run.identities() == {"anna": anna.sid} and keys_of(acme) == [successor.key]

    play(room, scenario, acme)


def test_webhook_outlasts_the_key_that_it_names(acme):
    async def scenario():
        successor, port = acme.with_new_key(), free_port()
        acme.set("--allow-private-addresses")
        added = cli(acme.cluster, "project", "webhook", "add", acme.name, f"http://127.0.0.1:{port}/", "--signing-key", acme.key)
        cli(acme.cluster, "project", "key", "delete", acme.name, acme.key)
        async with ProjectReceiver(successor).at(port):
            assert (await asyncio.to_thread(cli, acme.cluster, "project", "webhook", "test", acme.name, added["id"]))["delivered"]

    asyncio.run(scenario())


@pytest.mark.long
def test_thawed_node_refuses_a_key_that_was_deleted_meanwhile(room):
    async def scenario(run):
        jwt = acme.signed(video={"roomList": True})
        with cluster.node(3).frozen():
            await asyncio.to_thread(cli, cluster, "project", "key", "delete", acme.name, acme.key)
            # The call waits in the node's socket, and so races with the log.
            listing = asyncio.create_task(at(run, 3).api("ListRooms", jwt=jwt))
            await asyncio.sleep(0.2)
        assert await listing == "401 unauthenticated"

    with running() as cluster:
        acme = Project.create(cluster, "acme")
        play(room, scenario, acme)


def test_imported_key_works_on_every_node_and_takes_no_key_of_another_project(cluster, acme, beta, room, tmp_path):
    file = tmp_path / "secret"
    contents = {"plain": IMPORTED_SECRET.encode(), "windows": codecs.BOM_UTF8 + f"{IMPORTED_SECRET}\r\n".encode()}

    async def scenario(run):
        for key, content in contents.items():
            file.write_bytes(content)
            acme.with_new_key("--api-key", key, "--secret-file", file)
            run.project = dataclasses.replace(acme, key=key, secret=IMPORTED_SECRET)
            assert await validations(run, run.token("anna")) == {200}
            await run.must("CreateRoom", name=key)
        run.project = acme
        assert set(await run.rooms()) == set(contents)

    play(room, scenario, acme)
    cli(cluster, "project", "key", "delete", acme.name, "plain")
    for key in KEY, acme.key, "plain":
        assert "exists" in refusal(cluster, "project", "key", "create", beta.name, "--api-key", key, "--secret-file", file)
    for content in "", "short", f"{IMPORTED_SECRET}\n{IMPORTED_SECRET}", f'"{IMPORTED_SECRET}" ', f"new: {IMPORTED_SECRET}":
        file.write_text(content)
        assert "secret" in refusal(cluster, "project", "key", "create", beta.name, "--api-key", "new", "--secret-file", file)
    assert keys_of(beta) == [beta.key]
    assert IMPORTED_SECRET not in attempt(cluster, "project", "key", "list", acme.name).stdout
    assert not [node.number for node in cluster.nodes for secret in (acme.secret, IMPORTED_SECRET) if secret in node.log.read_text()]


def test_suspension_closes_rooms_and_refuses_keys_but_keeps_records(cluster, acme, beta, room):
    async def scenario(run, other):
        stream_key = (await run.create_records("+15550110"))["stream_key"]
        records = await run.read_records()
        anna, neighbour = await signal(run, "anna"), await signal(other, "anna")
        refreshed = await anna.next("refresh_token")

        assert cli(cluster, "project", "suspend", acme.name)["suspended"]

        await assert_admits_nothing(run, run.token("anna", roomAdmin=True))
        assert (await send("POST", f"{cluster.url(2)}/w", stream_key, offer())).status == 401
        assert (await anna.next("leave")).reason == models.ROOM_DELETED
        assert not await resume(run, anna.sid, refreshed)
        assert await other.identities() == {"anna": neighbour.sid}

        assert not cli(cluster, "project", "resume", acme.name)["suspended"]

        assert await validations(run, run.token("anna")) == {200}
        assert await run.rooms() == {} and await run.read_records() == records
        await create(f"{cluster.url(2)}/w", stream_key)

    play(room, scenario, acme, beta)


def answer_at_a_terminal(cluster, project, answer):
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, f"{answer}\n".encode())
        return attempt(cluster, "project", "delete", project.name, stdin=terminal)
    finally:
        os.close(keyboard)
        os.close(terminal)


@pytest.mark.parametrize("confirmation", ["flag", "terminal"])
def test_deletion_needs_a_confirmation_during_calls_and_leaves_nothing(cluster, acme, room, confirmation):
    async def scenario(run):
        token = acme.admin_token("support", "viewer")
        acme.add_webhook(free_port())
        stream_key = (await run.create_records("+15550111"))["stream_key"]
        anna = await signal(run, "anna")
        assert "has open rooms (1)" in (asked := refusal(cluster, "project", "delete", acme.name)) and "--yes" in asked
        assert answer_at_a_terminal(cluster, acme, "").returncode == 1
        assert await run.identities() == {"anna": anna.sid}

        done = answer_at_a_terminal(cluster, acme, "y") if confirmation == "terminal" else attempt(cluster, "project", "delete", acme.name, "--yes")

        assert done.returncode == 0, done
        await assert_admits_nothing(run, run.token("anna", roomAdmin=True))
        assert (await anna.next("leave")).reason == models.ROOM_DELETED
        assert (await send("POST", f"{cluster.url(2)}/w", stream_key, offer())).status == 401
        assert (await rpc(cluster, "ListRooms", token=token, node=3))[0] == UNAUTHENTICATED
        assert acme.id not in json.dumps([cli(cluster, "admin", "token", "list"), cli(cluster, "project", "list")])
        # A project of the same name inherits nothing, and the number is free again.
        run.project = Project.create(cluster, acme.name)
        assert run.project.id != acme.id and keys_of(run.project) == [run.project.key]
        assert await run.rooms() == {} and await run.read_records() == []
        assert cli(cluster, "project", "webhook", "list", acme.name)["webhooks"] == []
        await run.create_records("+15550111")
        assert cli(cluster, "project", "delete", acme.name)["id"] == run.project.id

    play(room, scenario, acme)


async def assert_resumes(run, client):
    for node in run.cluster.nodes:
        assert await resume(at(run, node.number), client.sid, run.token(client.identity)), f"node {node.number} refuses the resume"


def test_limit_of_participants_counts_all_rooms_and_nodes(cluster, acme, beta, room):
    async def scenario(run, other):
        acme.set("--max-participants", 2)
        # Other projects take no seat.
        for name in "anna", "ben", "carl":
            await signal(other, name)
        await signal(run, "anna")
        await signal(run, "ben", room="second")
        for node in cluster.nodes:
            assert await upgrade_status(at(run, node.number), JOIN, run.token("carl", room=f"room-{node.number}")) == 429
            assert (await send("POST", f"{cluster.url(node.number)}/whip/v1", run.token("obs"), offer())).status == 429
        assert set(await run.rooms()) == {room, "second"}
        # A page that reloads replaces its own session.
        anna = await signal(run, "anna")
        assert acme.set("--max-participants", 1)["participants"] == 2
        await assert_resumes(run, anna)
        await run.must("DeleteRoom", room="second")
        await run.must("RemoveParticipant", identity="anna")
        await signal(run, "carl")

    play(room, scenario, acme, beta)


def test_limit_of_rooms_refuses_only_new_ones(acme, beta, room):
    async def scenario(run, other):
        acme.set("--max-rooms", 1)
        anna = await signal(run, "anna")
        await other.must("CreateRoom", name="second")
        assert await run.api("CreateRoom", name="second") == EXHAUSTED and "1 rooms" in run.last_error
        assert await run.api("CreateDispatch", room="second", agent_name="helper") == EXHAUSTED
        assert await run.api("MoveParticipant", identity="anna", destination_room="second") == EXHAUSTED
        assert await upgrade_status(run, JOIN, run.token("ben", room="second")) == 429
        await run.must("CreateRoom", name=room)
        await signal(run, "ben")
        await assert_resumes(run, anna)
        await run.must("DeleteRoom")
        await run.must("CreateRoom", name="second")
        acme.set("--max-rooms", 0)
        await run.must("CreateRoom", name="third")

    play(room, scenario, acme, beta)


def test_limit_of_recordings_counts_the_running_ones(acme, beta, room):
    async def scenario(run, other):
        # A recorder is no participant for the limit.
        acme.set("--max-recordings", 1, "--max-participants", 1)
        for one in run, other:
            await signal(one, "anna")
        assert (await other.record("limit.ogg")).egress_id
        first = (await run.record("first.ogg")).egress_id
        await run.poll("ListParticipants", lambda listed: first in [one.identity for one in listed.participants])
        assert await run.record("second.ogg") == EXHAUSTED and "1 recordings" in run.last_error
        await run.must("StopEgress", egress_id=first)
        await run.egress_reaches(first, api.EGRESS_ABORTED, api.EGRESS_COMPLETE)
        assert (await run.record("second.ogg")).egress_id
        for one in run, other:
            await one.must("DeleteRoom")

    play(room, scenario, acme, beta)


def test_limit_of_state_bytes_refuses_only_growth(acme, beta, room):
    large = "m" * 20_000

    async def scenario(run, other):
        acme.set("--max-state-bytes", 70_000)
        anna = await signal(run, "anna")
        # One node checks the calls, so that each sees the size after the previous one.
        answers = [await at(run, 1).api("CreateRoom", name=f"filler-{number}", metadata=large) for number in range(6)]
        assert answers[0].name == "filler-0" and answers[-1] == EXHAUSTED and "70000 bytes" in run.last_error
        # A change of the project also brings each node up to date.
        assert 40_000 < acme.set("--max-state-bytes", 70_000)["state_bytes"] <= 70_000 + len(large)
        assert await run.api("UpdateRoomMetadata", metadata=large) == EXHAUSTED
        assert await run.api("CreateIngress", input_type="WHIP_INPUT", room_name=room, participant_identity="obs", participant_metadata=large) == EXHAUSTED
        assert await upgrade_status(run, JOIN, run.token("ben", {"metadata": large})) == 429
        await other.must("CreateRoom", name=room, metadata=large)
        acme.set("--max-state-bytes", 1)
        await assert_resumes(run, anna)
        # A rotation must not have to wait for a higher limit.
        acme.with_new_key()
        await run.must("DeleteRoom", room="filler-0")
        acme.set("--max-state-bytes", 70_000)
        await run.poll("UpdateRoomMetadata", lambda updated: updated.metadata == large, metadata=large)

    play(room, scenario, acme, beta)


def test_limit_of_changes_refuses_a_flood_and_nothing_else(acme, beta, room):
    async def flood(run):
        answers = await asyncio.gather(*(at(run, 1).api("CreateRoom", name=f"flood-{number}") for number in range(40)))
        return {answer if isinstance(answer, str) else "created" for answer in answers}

    async def scenario(run, other):
        anna = await signal(run, "anna")
        acme.set("--max-changes-per-second", 1)
        assert await flood(run) == {"created", EXHAUSTED}
        assert await flood(other) == {"created"}
        assert await run.identities() == {"anna": anna.sid}
        await assert_resumes(run, anna)
        await at(run, 1).poll("UpdateRoomMetadata", lambda updated: updated.metadata == "later", metadata="later")

    play(room, scenario, acme, beta)


def test_presets_and_room_settings_apply_only_to_their_project(cluster, acme, beta, room, tmp_path):
    file = tmp_path / "presets.json"

    async def scenario(run, other, default):
        for content in "no JSON", '{"small": {"max_participant": 2}}':
            file.write_text(content)
            assert "not valid" in refusal(cluster, "project", "set", acme.name, "--room-presets", file)
        file.write_text('{"small": {"max_participants": 2}}')
        assert acme.set("--room-presets", file)["room_presets"] == ["small"]
        assert (await run.must("CreateRoom", name="by-api", room_preset="small")).max_participants == 2
        assert (await signal(run, "anna", {"roomPreset": "small"})).join.room.max_participants == 2
        assert (await default.must("CreateRoom", name=room, room_preset="configured")).max_participants == 9
        for one, preset in (other, "small"), (default, "small"), (run, "configured"):
            assert await one.api("CreateRoom", name="refused", room_preset=preset) == "400 invalid_argument"
            assert await upgrade_status(one, JOIN, one.token("anna", {"roomPreset": preset}, room="refused")) == 400

        acme.set("--auto-create", "false", "--remote-unmute")

        for one, status, may_unmute in (run, 404, True), (other, 101, False):
            assert await upgrade_status(one, JOIN, one.token("anna", room=f"new-{room}")) == status
            track = await (await peer(one, "ben")).publish()
            await one.must("MutePublishedTrack", identity="ben", track_sid=track, muted=True)
            assert isinstance(await one.api("MutePublishedTrack", identity="ben", track_sid=track, muted=False), str) != may_unmute

    play(room, scenario, acme, beta, Project(cluster))


def test_webhook_reaches_a_private_address_only_with_permission(cluster, acme, room):
    port, signer = free_port(), acme.with_new_key()

    async def scenario(run):
        async with ProjectReceiver(signer).at(port) as receiver:
            webhook = acme.add_webhook(port, "--signing-key", signer.key, "--include", "room_finished")
            by_name = cli(cluster, "project", "webhook", "add", acme.name, f"http://localhost:{port}/")["id"]
            for one in webhook, by_name:
                assert "not delivered" in await asyncio.to_thread(refusal, cluster, "project", "webhook", "test", acme.name, one)
            assert not receiver.events and not receiver.unverified
            cli(cluster, "project", "webhook", "delete", acme.name, by_name)

            acme.set("--allow-private-addresses")

            assert (await asyncio.to_thread(cli, cluster, "project", "webhook", "test", acme.name, webhook))["delivered"]
            assert receiver.names("flotilla-webhook-test") == ["room_started"]
            await run.must("CreateRoom", name=room)
            await run.must("DeleteRoom")
            await receiver.has("room_finished", room)
            assert receiver.names(room) == ["room_finished"] and not receiver.unverified
            receiver.project = acme
            assert "401" in await asyncio.to_thread(refusal, cluster, "project", "webhook", "test", acme.name, webhook)

    play(room, scenario, acme)
    for words in ["ftp://127.0.0.1/"], ["http://127.0.0.1:1/", "--include", "nothing"], ["http://127.0.0.1:1/", "--signing-key", KEY]:
        assert refusal(cluster, "project", "webhook", "add", acme.name, *words)
    assert len(cli(cluster, "project", "webhook", "list", acme.name)["webhooks"]) == 1


def test_webhook_of_a_room_gets_no_signature_of_another_project(acme, beta, room):
    port = free_port()

    async def scenario(run):
        acme.set("--allow-private-addresses")
        async with ProjectReceiver(acme).at(port) as receiver:
            hooks = [{"url": f"http://127.0.0.1:{port}/{key}", "signing_key": key} for key in (KEY, beta.key, "")]
            for number, hook in enumerate(hooks):
                await run.must("CreateRoom", name=room)
                outputs = [{"filepath": f"hooked-{number}.ogg"}]
                await run.api("StartRoomCompositeEgress", room_name=room, audio_only=True, file_outputs=outputs, webhooks=[hook])
                await run.must("DeleteRoom")
            await receiver.has("egress_ended", "")
            assert not receiver.unverified and {path for path, _ in receiver.events} == {"/"}

    play(room, scenario, acme)


def test_phone_number_belongs_to_one_project(acme, beta, room):
    async def create_trunk(run, *numbers, **fields):
        answer = await run.api("CreateSIPInboundTrunk", trunk={"numbers": numbers, **fields})
        return run.last_error if isinstance(answer, str) else answer

    async def scenario(run, other, default):
        taken = "a number of this trunk is not available"
        assert "needs numbers" in await create_trunk(run, allowed_addresses=["127.0.0.1"])
        assert (await create_trunk(run, "+15550120")).sip_trunk_id
        spare = (await create_trunk(other, "+15550121")).sip_trunk_id
        for one in other, default:
            assert await create_trunk(one, "1-555-0120") == taken
            assert await create_trunk(one, "+15550120", allowed_numbers=["+15550199"]) == taken
        assert await other.api("UpdateSIPInboundTrunk", sip_trunk_id=spare, update={"numbers": {"add": ["+15550120"]}}) == "400 invalid_argument"

        # This trunk takes the calls to all numbers, which no customer may take from it.
        catch_all = (await create_trunk(default, allowed_addresses=["127.0.0.1"])).sip_trunk_id
        try:
            assert "--sip-numbers" in await create_trunk(run, "+15550122")
            assert acme.set("--sip-numbers", "+15550122, +15550123")["sip_numbers"] == ["+15550122", "+15550123"]
            assert (await create_trunk(run, "+15550122")).sip_trunk_id
        finally:
            await default.must("DeleteSIPTrunk", sip_trunk_id=catch_all)
        assert await create_trunk(other, "+15550123") == taken

    play(room, scenario, acme, beta, Project(acme.cluster))


def test_metrics_count_each_project_apart(cluster, acme, room):
    def totals(project):
        """Returns the sums of all nodes, by the metric's name and the values of its other labels."""
        sums = {}
        for node in cluster.nodes:
            for name, labels, value in re.findall(r"^flotilla_project_(\w+)\{(.*)\} (\S+)$", get(node.metrics_port, "/metrics"), re.MULTILINE):
                labels = dict(re.findall(r'(\w+)="(.*?)"', labels))
                if labels["project"] == project.id and float(value):
                    key = " ".join([name, *(labels[one] for one in ("direction", "request", "status") if one in labels)])
                    sums[key] = sums.get(key, 0) + float(value)
        return sums

    async def scenario(run, other):
        acme.set("--max-rooms", 1)
        await (await peer(run, "anna")).publish()
        await peer(run, "ben")
        await signal(other, "anna")
        assert await run.api("CreateRoom", name="second") == EXHAUSTED
        assert await upgrade_status(run, JOIN, run.token("carl", room="second")) == 429
        await until(lambda: {"bytes_total incoming", "bytes_total outgoing"} <= set(totals(acme)), TIMEOUT, "the bytes are counted")
        expected = {"rooms": 1, "participants": 2, "refusals_total api 429": 1, "refusals_total join 429": 1}
        await until(lambda: {key: value for key, value in totals(acme).items() if "bytes" not in key} == expected, TIMEOUT, str(expected))
        await until(lambda: totals(other.project) == {"rooms": 1, "participants": 1}, TIMEOUT, "the other project has only its own")
        await run.must("DeleteRoom")
        await until(lambda: not {"rooms", "participants"} & set(totals(acme)), TIMEOUT, "the gauges return to 0")

    play(room, scenario, acme, Project.create(cluster, f"other-{room}"))
