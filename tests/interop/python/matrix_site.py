"""The servers that Element Call needs besides Flotilla: Synapse, nginx, and a stand-in for lk-jwt-service."""

import asyncio
import contextlib
import json
import socket
import subprocess

import aiohttp
from aiohttp import web
from backend import server_api
from cluster import Cluster, free_port
from driver import JS, PYTHON
from livekit import api
from media import token
from test_balancer_files import balancing

ELEMENT_CALL = JS / "element-call/node_modules/@element-hq/element-call-embedded/dist"


class MatrixSite:
    """One HTTPS origin for the page, the homeserver, tokens and signalling. Its CA is in `folder`."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.synapse_port, self.token_port = free_port(), free_port()
        self.url = self.sfu_url = None

    @contextlib.asynccontextmanager
    async def running(self):
        with balancing(self.nginx, self.cluster, self.folder, {}) as url:
            self.url, self.sfu_url = url.replace("wss:", "https:"), f"{url}/livekit/sfu"
            async with self.synapse(), self.token_service():
                yield self

    def nginx(self, folder, port, nodes):
        first, second, third = nodes.values()
        page_config = {
            "default_server_config": {"m.homeserver": {"base_url": f"https://localhost:{port}", "server_name": "localhost"}},
            # The default of 720p overloads two cores. This size still has two layers.
            "media_quality": {"video": {"max_resolution": 360}},
        }
        (folder / "config.json").write_text(json.dumps(page_config))
        (folder / "nginx.conf").write_text(f"""
            daemon off;
            pid {folder}/pid;
            # The default user cannot read the test's folder.
            user root;
            events {{}}
            http {{
                include /etc/nginx/mime.types;
                access_log {folder}/access.log;
                # All WebSockets go to node 1 at first, so its death forces each client to resume.
                upstream flotilla {{ server {first} max_fails=0; server {second} backup; server {third} backup; }}
                server {{
                    listen 127.0.0.1:{port} ssl;
                    ssl_certificate {folder}/cert.pem;
                    ssl_certificate_key {folder}/key.pem;
                    location / {{ root "{ELEMENT_CALL}"; }}
                    location = /room {{ rewrite ^ /index.html; }}
                    location = /config.json {{ root {folder}; }}
                    location = /readyz {{ proxy_pass http://flotilla; }}
                    location /_matrix/ {{ proxy_pass http://127.0.0.1:{self.synapse_port}; }}
                    location /livekit/jwt/ {{ proxy_pass http://127.0.0.1:{self.token_port}/; }}
                    # Element's guide sets no HTTP version, so nginx asks for the upgrade with HTTP/1.0. Do not add one.
                    location /livekit/sfu/ {{
                        proxy_pass http://flotilla/;
                        proxy_buffering off;
                        proxy_set_header Connection upgrade;
                        proxy_set_header Upgrade $http_upgrade;
                        proxy_set_header Host $host;
                        proxy_set_header Accept-Encoding gzip;
                        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                    }}
                }}
            }}""")
        return ["nginx", "-e", "stderr", "-c", folder / "nginx.conf"]

    @contextlib.asynccontextmanager
    async def synapse(self):
        unlimited = {"per_second": 1000, "burst_count": 1000}
        listener = {"port": self.synapse_port, "bind_addresses": ["127.0.0.1"], "type": "http"}
        config = {
            "server_name": "localhost",
            "public_baseurl": self.url,
            "listeners": [{**listener, "resources": [{"names": ["client", "openid"]}]}],
            "database": {"name": "sqlite3", "args": {"database": ":memory:"}},
            "signing_key": f"ed25519 test {'A' * 43}",
            "macaroon_secret_key": "interop macaroon secret",
            # These three keep Synapse from contacting other hosts.
            "report_stats": False,
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
            "enable_registration": True,
            "enable_registration_without_verification": True,
            "rc_message": unlimited,
            "rc_delayed_event_mgmt": unlimited,
            "experimental_features": {f"msc{number}_enabled": True for number in (3266, 4143, 4222)},
            "max_event_delay_duration": "1h",
            "matrix_rtc": {"transports": [{"type": "livekit", "livekit_service_url": f"{self.url}/livekit/jwt"}]},
        }
        (self.folder / "synapse.yaml").write_text(json.dumps(config))
        command = [PYTHON.parent / ".venv/synapse/bin/python", "-m", "synapse.app.homeserver", "--config-path", "synapse.yaml"]
        log = self.folder / "synapse.log"

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.synapse_port)) == 0

        with log.open("w") as output, subprocess.Popen(command, cwd=self.folder, stdout=output, stderr=output) as process:
            try:
                await asyncio.to_thread(Cluster.wait, lambda: listens() or process.poll() is not None, 120, "Synapse listens")
                assert process.poll() is None, log.read_text()[-2000:]
                yield
            finally:
                process.kill()

    @contextlib.asynccontextmanager
    async def token_service(self):
        application = web.Application()
        application.router.add_post("/sfu/get", self.issue_token)
        runner = web.AppRunner(application)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self.token_port).start()
        try:
            yield
        finally:
            await runner.cleanup()

    async def issue_token(self, request):
        body = await request.json()
        user = await self.request("GET", f"federation/v1/openid/userinfo?access_token={body['openid_token']['access_token']}")
        room = self.livekit_room(body["room"])
        async with self.server_api() as server:
            await server.room.create_room(api.CreateRoomRequest(name=room))
        return web.json_response({"url": self.sfu_url, "jwt": token(room, f"{user['sub']}:{body['device_id']}")})

    def livekit_room(self, matrix_room):
        """Returns a room on node 1. The names of lk-jwt-service are base64, so they can contain `+` and `/`."""
        return self.cluster.room_on(1, f"+/{matrix_room}")

    def server_api(self):
        return server_api(next(self.cluster.url(node.number) for node in self.cluster.nodes if not node.killed))

    async def request(self, method, path, body=None, user=None):
        """Calls the Matrix API. `user` is a result of `register`."""
        headers = {"Authorization": f"Bearer {user['access_token']}"} if user else {}
        async with aiohttp.request(method, f"http://127.0.0.1:{self.synapse_port}/_matrix/{path}", json=body, headers=headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def register(self, name):
        return await self.request("POST", "client/v3/register", {"username": name, "password": name, "auth": {"type": "m.login.dummy"}})

    async def create_encrypted_room(self, owner, guest):
        options = {
            "preset": "public_chat",
            "initial_state": [{"type": "m.room.encryption", "content": {"algorithm": "m.megolm.v1.aes-sha2"}}],
            # Joining a call writes a state event.
            "power_level_content_override": {"state_default": 0},
        }
        room = (await self.request("POST", "client/v3/createRoom", options, owner))["room_id"]
        await self.request("POST", f"client/v3/join/{room}", {}, guest)
        return room

    async def call_memberships(self, room, user):
        """Returns the event id of each call member by user id. A user who leaves and returns has another event."""
        state = await self.request("GET", f"client/v3/rooms/{room}/state", user=user)
        return {one["sender"]: one["event_id"] for one in state if one["type"].endswith(".call.member") and one["content"]}
