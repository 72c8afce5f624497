"""A TCP load balancer with HTTP health checks."""

import asyncio
import contextlib


class Balancer:
    """Forwards each connection to the healthy node with the fewest open connections."""

    health_path = "/"

    def __init__(self, ports):
        self.open = dict.fromkeys(ports, 0)
        self.server = None

    @property
    def url(self):
        return f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def start(self):
        self.server = await asyncio.start_server(self.splice, "127.0.0.1", 0)

    def add(self, port):
        self.open[port] = 0

    async def connect(self, port):
        return await asyncio.open_connection("127.0.0.1", port)

    async def is_healthy(self, port):
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            async with asyncio.timeout(1):
                reader, writer = await self.connect(port)
                writer.write(f"GET {self.health_path} HTTP/1.0\r\n\r\n".encode())
                response = await reader.readline()
                writer.close()
                return b" 200" in response
        return False

    async def splice(self, reader, writer):
        for port in sorted(self.open, key=self.open.get):
            if await self.is_healthy(port):
                break
        else:
            writer.close()
            return
        self.open[port] += 1
        try:
            back_reader, back_writer = await self.connect(port)
            await asyncio.gather(self.copy(reader, back_writer), self.copy(back_reader, writer))
        except OSError:
            writer.close()
        finally:
            self.open[port] -= 1

    @staticmethod
    async def copy(reader, writer):
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
        writer.close()
