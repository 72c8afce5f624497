"""Projects for tests: their CLI, their tokens and API calls, their webhook receivers, and the admin RPCs over gRPC-Web."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import re
import struct
import subprocess
import urllib.parse

import aiohttp
import jwt
from aiohttp import web
from backend import Receiver, signed
from cluster import ADMIN_TOKEN, ROOT, Cluster, binary
from differential import protocol
from differential.run import Run, Scenario
from differential.servers import Server
from google.protobuf import descriptor_pb2, descriptor_pool, json_format
from google.protobuf.message_factory import GetMessageClass
from livekit import api
from media import KEY, SECRET, Client

TIMEOUT = 40
EXHAUSTED = "429 resource_exhausted"
# With these settings, only a project's own confinement keeps its webhooks and stores from loopback.
OWN_ADDRESSES = {"api_key": KEY, "allow_own_addresses": True}
ADMIN_PROTO = re.sub(r"//.*", "", (ROOT / "src/node/proto/admin.proto").read_text())
# The request and the response of each admin RPC.
RPCS = {name: types for name, *types in re.findall(r"rpc (\w+)\((\w+)\)\s+returns\s+\((?:stream )?(\w+)\)", ADMIN_PROTO)}
OK, INVALID, NOT_FOUND, DENIED, UNIMPLEMENTED, UNAUTHENTICATED = 0, 3, 5, 7, 12, 16


@contextlib.contextmanager
def running(**options):
    """Like `Cluster.running`, but ends with a kill, because a drain would wait for the bare clients."""
    with Cluster.running(**options) as cluster:
        try:
            yield cluster
            assert all(node.killed or node.process.poll() is None for node in cluster.nodes), "a node ended"
        finally:
            for node in cluster.nodes:
                node.kill()


def attempt(cluster, command, *words, node=1, token=ADMIN_TOKEN, stdin=subprocess.DEVNULL):
    """Runs `flotilla project` or `flotilla admin` with `--json`. Without a terminal, it asks nothing."""
    arguments = [binary(), command, "--address", cluster.node(node).admin_address, "--token", token, "--json", *map(str, words)]
    return subprocess.run(arguments, stdin=stdin, capture_output=True, text=True, timeout=60, check=False)


def cli(cluster, *words, **options):
    """Returns the output of a command that must succeed."""
    done = attempt(cluster, *words, **options)
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return json.loads(done.stdout)


def refusal(cluster, *words, **options):
    """Returns the message of a command that must fail."""
    done = attempt(cluster, *words, **options)
    assert done.returncode == 1, (words, done.stdout, done.stderr)
    return done.stderr


@dataclasses.dataclass
class Project:
    """A project, and one of its keys."""

    cluster: Cluster
    name: str = "default"
    id: str = "default"
    key: str = KEY
    secret: str = SECRET

    @classmethod
    def create(cls, cluster, name, *settings):
        name = re.sub(r"[^\w.-]", "-", name)[-60:].lstrip("._-")
        project = cls(cluster, name, cli(cluster, "project", "create", name)["id"])
        if settings:
            project.set(*settings)
        return project.with_new_key()

    def with_new_key(self, *flags):
        created = cli(self.cluster, "project", "key", "create", self.name, *flags)
        return dataclasses.replace(self, key=created["api_key"], secret=created["secret"])

    def set(self, *settings):
        return cli(self.cluster, "project", "set", self.name, *settings)

    def add_webhook(self, port, *flags):
        return cli(self.cluster, "project", "webhook", "add", self.name, f"http://127.0.0.1:{port}/", *flags)["id"]

    def admin_token(self, name, role):
        return cli(self.cluster, "admin", "token", "create", name, "--role", role, "--project", self.name)["token"]

    def signed(self, **claims):
        return signed(**{"iss": self.key, "secret": self.secret} | claims)


class Customer(Run):
    """The backend of one project. `room` is the name that the other projects use too."""

    def __init__(self, project, room):
        self.project, self.cluster = project, project.cluster
        urls = [self.cluster.url(node.number) for node in self.cluster.nodes]
        super().__init__(Server("flotilla", urls, {}), Scenario(room, None, True, {}))

    def token(self, identity, claims=None, **grants):
        return super().token(identity, {"iss": self.project.key, "secret": self.project.secret} | (claims or {}), **grants)

    def all_grants(self, fields):
        video = dict.fromkeys(["roomCreate", "roomList", "roomAdmin", "roomRecord", "ingressAdmin"], True)
        video |= {"room": fields.get("room") or fields.get("room_name") or self.room, "destinationRoom": fields.get("destination_room", "")}
        return self.project.signed(video=video, sip={"admin": True, "call": True})

    async def api(self, name, /, jwt=None, **fields):
        return await super().api(name, jwt or self.all_grants(fields), **fields)

    async def must(self, name, /, **fields):
        answer = await self.api(name, **fields)
        assert not isinstance(answer, str), (self.project.name, name, answer, self.last_error)
        return answer

    async def twirp(self, node, name, body):
        """Returns the status and the whole body of a call with JSON."""
        path = f"/twirp/{protocol.METHODS[name].containing_service.full_name}/{name}"
        return await self.cluster.post(node, path, body, self.all_grants(body))

    async def identities(self, **fields):
        """Returns the sid of each participant by identity."""
        return {one.identity: one.sid for one in (await self.must("ListParticipants", **fields)).participants}

    async def rooms(self):
        return {one.name: one for one in (await self.must("ListRooms")).rooms}

    def client(self, url, identity, **claims):
        return Client(url, self.room, identity, jwt=self.token(identity, claims))

    def worker_token(self):
        return self.project.signed(video={"agent": True})

    async def create_records(self, number):
        """Creates one record of each kind, with equal names in all projects. Returns their ids, and the stream key."""
        private = f"private-{self.project.name}"
        trunk = {"name": "trunk", "numbers": [number], "auth_username": "user", "auth_password": private}
        inbound = (await self.must("CreateSIPInboundTrunk", trunk=trunk)).sip_trunk_id
        outbound = (await self.must("CreateSIPOutboundTrunk", trunk=trunk | {"address": "carrier.test"})).sip_trunk_id
        target = {"dispatch_rule_direct": {"room_name": self.room}}
        rule = await self.must("CreateSIPDispatchRule", name="rule", rule=target, trunk_ids=[inbound], metadata=private)
        stream = {"input_type": "WHIP_INPUT", "room_name": self.room, "participant_identity": "obs", "participant_metadata": private}
        ingress = await self.must("CreateIngress", name="ingress", **stream)
        ids = {"inbound": inbound, "outbound": outbound, "rule": rule.sip_dispatch_rule_id}
        return ids | {"ingress": ingress.ingress_id, "stream_key": ingress.stream_key}

    async def read_records(self):
        """Returns all records, without the fields that depend on the node or on a stream."""
        lists = [await self.must(f"List{kind}") for kind in ("SIPInboundTrunk", "SIPOutboundTrunk", "SIPDispatchRule", "Ingress")]
        for ingress in lists[-1].items:
            ingress.ClearField("url")
            ingress.ClearField("state")
        return [item for one in lists for item in one.items]

    async def record(self, filepath="call.ogg", room=None, **output):
        """Starts a recording of a room's audio. Returns its `EgressInfo`, or the error."""
        outputs = [{"filepath": filepath, **output}]
        return await self.api("StartRoomCompositeEgress", room_name=room or self.room, audio_only=True, file_outputs=outputs)

    async def egress_reaches(self, egress_id, *statuses):
        return (await self.poll("ListEgress", lambda listed: listed.items[0].status in statuses, egress_id=egress_id)).items[0]


def play(room, scenario, *projects):
    """Runs `async def scenario(customer, …)` with a `Customer` for each project."""

    async def playing():
        async with asyncio.timeout(300), contextlib.AsyncExitStack() as cleanup:
            http = await cleanup.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True, limit=0)))
            customers = [Customer(project, room) for project in projects]
            for customer in customers:
                customer.http, customer.cleanup = http, cleanup
            await scenario(*customers)

    asyncio.run(playing())


async def eventually(condition, what):
    """Like `until`, for a coroutine function."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    while not (value := await condition()):
        assert asyncio.get_running_loop().time() < deadline, f"timed out: {what}"
        await asyncio.sleep(0.05)
    return value


class ProjectReceiver(Receiver):
    """A receiver that knows only one project's key. `unverified` has the events with any other signature."""

    def __init__(self, project):
        super().__init__()
        self.project, self.unverified = project, []

    async def take(self, request):
        check, body = api.WebhookReceiver(api.TokenVerifier(self.project.key, self.project.secret)), await request.text()
        try:
            event = check.receive(body, request.headers["Authorization"])
        except jwt.InvalidTokenError:
            self.unverified.append(body)
            return web.Response(status=401)
        self.events[request.path, event.id] = event
        return web.Response()


@functools.cache
def admin_types():
    """Builds the messages of admin.proto, because the tests have no `protoc`. Enums become numbers."""
    Field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="admin.proto")
    enums = dict.fromkeys(re.findall(r"^ *enum (\w+)", ADMIN_PROTO, re.MULTILINE), "int32")

    def add(message, label, kind, name, number):
        field = message.field.add(name=name, number=int(number), label=Field.LABEL_REPEATED if label == "repeated" else Field.LABEL_OPTIONAL)
        if (kind := enums.get(kind, kind)).islower():
            field.type = Field.Type.Value(f"TYPE_{kind.upper()}")
        else:
            field.type_name = kind

    for name, body in re.findall(r"^message (\w+) \{(\}|.*?^\})", ADMIN_PROTO, re.MULTILINE | re.DOTALL):
        message = file.message_type.add(name=name)
        for field in re.findall(r"(repeated|optional|) (\w+) (\w+) = (\d+)", body):
            add(message, *field)
        for key, value, field, number in re.findall(r"map<(\w+), (\w+)> (\w+) = (\d+)", body):
            entry = message.nested_type.add(name=f"{field.title().replace('_', '')}Entry", options={"map_entry": True})
            add(entry, "", key, "key", 1)
            add(entry, "", value, "value", 2)
            add(message, "repeated", entry.name, field, number)
    types = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString()).message_types_by_name
    return {name: GetMessageClass(one) for name, one in types.items()}


@contextlib.asynccontextmanager
async def rpc_stream(cluster, method, request=None, token=ADMIN_TOKEN, project=None, node=1):
    """Makes an admin call. Yields a coroutine function that returns `(OK, message)` for each message, or the status and its text."""
    sends, receives = (admin_types()[name] for name in RPCS[method])
    body = json_format.ParseDict(request or {}, sends()).SerializeToString()
    headers = {"content-type": "application/grpc-web+proto", "authorization": f"Bearer {token}"}
    headers |= {"flotilla-project": project} if project else {}
    url = f"http://{cluster.node(node).admin_address}/flotilla.admin.v1.Admin/{method}"
    async with aiohttp.request("POST", url, data=struct.pack("!BI", 0, len(body)) + body, headers=headers) as response:

        async def read():
            trailers = response.headers
            if "grpc-status" not in trailers:
                is_last, size = struct.unpack("!BI", await response.content.readexactly(5))
                frame = await response.content.readexactly(size)
                if not is_last:
                    return OK, json_format.MessageToDict(receives.FromString(frame), preserving_proto_field_name=True)
                trailers = dict(re.findall(r"([\w-]+): ?(.*)\r\n", frame.decode()))
            return int(trailers["grpc-status"]), urllib.parse.unquote(trailers.get("grpc-message", ""))

        yield lambda: asyncio.wait_for(read(), TIMEOUT)


async def rpc(*arguments, **options):
    """Returns the first result of `rpc_stream`."""
    async with rpc_stream(*arguments, **options) as read:
        return await read()
