"""Answers STUN binding requests on port 3478. Prints a line once it listens.

usage: stun_server.py ADDRESS"""

import socket
import struct
import sys

COOKIE = 0x2112A442

with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
    server.bind((sys.argv[1], 3478))
    print("up", flush=True)
    while True:
        request, (ip, port) = server.recvfrom(2048)
        address = int.from_bytes(socket.inet_aton(ip), "big") ^ COOKIE
        mapped = struct.pack("!HHHHI", 0x20, 8, 1, port ^ (COOKIE >> 16), address)
        server.sendto(struct.pack("!HH", 0x101, len(mapped)) + request[4:20] + mapped, (ip, port))
