"""A named admin token reaches only the calls of its role and its own project, and no room name leads into another project."""

import itertools

import pytest
from differential.clients import signal
from projects import DENIED, NOT_FOUND, UNAUTHENTICATED, UNIMPLEMENTED, Project, cli, eventually, play, refusal, rpc, rpc_stream, running
from test_projects import ADMIN, NODES, OPERATOR, ROLES, RPC, VIEWER


@pytest.fixture(scope="module")
def cluster():
    with running(nodes=NODES) as cluster:
        yield cluster


def test_each_role_may_make_only_its_calls(cluster, room):
    project = Project.create(cluster, room)
    tokens = {(role, True): project.admin_token(role, role) for role in ROLES[:3]}
    tokens |= {(role, False): cli(cluster, "admin", "token", "create", role, "--role", role)["token"] for role in ROLES[:3]}

    async def scenario(run):
        for (role, is_scoped), token in tokens.items():
            rank = ROLES.index(OPERATOR if (role, is_scoped) == (ADMIN, False) else role)
            for node, (method, (least, requests)) in zip(itertools.cycle(range(1, NODES + 1)), RPC.items()):
                # An empty request passes the same check, and has nothing to change.
                request = requests[0] if least == OPERATOR else {"api_key": "none"} if method == "CreateApiKey" else {}
                status, text = await rpc(cluster, method, request, token, node=node)
                assert status not in (UNIMPLEMENTED, UNAUTHENTICATED), (method, text)
                assert (status == DENIED) == (rank < ROLES.index(least)), (role, is_scoped, method, text)
        await run.must("CreateRoom", name=room)
        for token, name, rooms in (tokens[VIEWER, False], project.name, [room]), (tokens[VIEWER, True], project.id, [room]):
            assert [one["name"] for one in cli(cluster, "admin", "--project", name, "rooms", token=token)["rooms"]] == rooms

    play(room, scenario, project)
    own = tokens[ADMIN, True]
    for flags in ["--max-rooms", "9"], ["--allow-workers"], ["--allow-private-addresses"], ["--sip-numbers", "+15550100"]:
        assert "an admin of all projects" in refusal(cluster, "project", "set", project.name, *flags, token=own)
    assert cli(cluster, "admin", "token", "create", "second", "--role", ADMIN, token=own)["project"] == project.id
    assert {one["project"] for one in cli(cluster, "admin", "token", "list", token=own)["tokens"]} == {project.id}
    # The file has the root token, which must not replace the given one.
    done = cluster.cli("admin", "--config", str(cluster.node(1).config), "--token", own, "nodes", check=False)
    assert done.returncode == 1 and "an admin of all projects" in done.stderr, done


def test_watch_shows_only_its_project_and_ends_with_its_token(cluster, room):
    project = Project.create(cluster, room)
    token = project.admin_token("watcher", VIEWER)

    async def scenario(run, default):
        async with rpc_stream(cluster, "Watch", token=token, node=2) as read:
            assert list((await read())[1]["snapshot"]) == ["position"]
            await default.must("CreateRoom", name=room)
            sid = (await run.must("CreateRoom", name=room)).sid

            async def next_change():
                status, message = await read()
                return (status, message) if "progress" not in message else None

            _, message = await eventually(next_change, "a change")
            assert [event["room_created"]["sid"] for event in message["change"]["events"]] == [sid]

            cli(cluster, "admin", "token", "delete", "watcher", "--project", project.name)

            for node in range(1, NODES + 1):
                assert (await rpc(cluster, "ListRooms", token=token, node=node))[0] == UNAUTHENTICATED
            await run.must("UpdateRoomMetadata", metadata="after the deletion")
            assert (await eventually(next_change, "the end"))[0] == UNAUTHENTICATED

    play(room, scenario, project, Project(cluster))


def test_no_name_imitates_a_room_of_another_project(cluster, room):
    async def scenario(default, acme, beta):
        sid = (await beta.must("CreateRoom", name=room, metadata="private")).sid
        anna = await signal(beta, "anna")
        await default.must("CreateRoom", name=room)
        project = beta.project
        names = [f"\0{project.id}\0{room}", f"\0\0\0{project.id}\0{room}", f"\0\0{room}", f"{project.id}/{room}", f"../{project.name}/{room}"]
        for run, name in itertools.product((default, acme), names):
            assert not (await run.must("ListRooms", names=[name])).rooms
            assert (await rpc(cluster, "CloseRoom", {"room": name}, project=run.project.id))[0] == NOT_FOUND
            joined = (await signal(run, "anna", room=name)).join
            assert (joined.room.name, joined.room.metadata, list(joined.other_participants)) == (name, "", [])
            assert (await run.rooms())[name].sid == joined.room.sid != sid
            await run.must("DeleteRoom", room=name)
        # A claim is no way either.
        assert (await signal(acme, "anna", {"project": project.id})).join.room.sid != sid
        assert [one.sid for one in (await beta.rooms()).values()] == [sid] and room in await default.rooms()
        assert await beta.identities() == {"anna": anna.sid}

    play(room, scenario, Project(cluster), *(Project.create(cluster, f"{name}-{room}") for name in ("acme", "beta")))


def test_equal_request_ids_of_two_projects_are_two_requests(cluster, room):
    async def create_ingress(run):
        headers = {"Authorization": f"Bearer {run.all_grants({})}", "X-Livekit-Request-Id": "the same"}
        body = {"input_type": "WHIP_INPUT", "room_name": room, "participant_identity": "obs"}
        async with run.http.post(f"{cluster.url(1)}/twirp/livekit.Ingress/CreateIngress", json=body, headers=headers) as response:
            return (await response.json())["ingress_id"]

    async def scenario(*customers):
        first, retried = [[await create_ingress(run) for run in customers] for _ in range(2)]
        assert first == retried and len(set(first)) == len(customers)
        for run, ingress in zip(customers, first, strict=True):
            assert [one.ingress_id for one in (await run.must("ListIngress")).items] == [ingress]

    play(room, scenario, Project(cluster), *(Project.create(cluster, f"{name}-{room}") for name in ("acme", "beta")))
