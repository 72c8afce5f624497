# A complete configuration for a cluster in one region. All nodes use the same file.
# Check it with `flotilla config check FILE`. docs/config.md describes every key.
# A setting that is commented out is off by default, or shows its default value.

# API keys, as lines of `key: secret`. `flotilla generate-keys` makes one.
# Nodes apply a change of this file without a restart.
key_file: /etc/flotilla/keys.yaml

# Signalling, the server API and health checks over plain HTTP, for a load balancer.
port: 7880

# The same over HTTPS. Remove this section and `turn` if a load balancer ends TLS.
tls:
  port: 443
  # Instead of these files, `acme: { domains: [NAME] }` makes the cluster order and renew a certificate.
  cert_file: /etc/flotilla/fullchain.pem
  key_file: /etc/flotilla/privkey.pem

rtc:
  # Media of all clients, and media between nodes. Open it to everyone.
  udp_port: 7882
  # Media of clients without UDP. It may share the port of HTTPS.
  tcp_port: 443
  # Behind NAT, as on most cloud machines, find the public address by STUN.
  # use_external_ip: true

# Serves clients whose firewall passes only TLS. The certificate must have this name.
turn:
  enabled: true
  domain: rtc.example.org
  tls_port: 443

cluster:
  # All permanent nodes, or one DNS name for them. Only nodes need to reach this port.
  seeds: [n1:7890, n2:7890, n3:7890]
  # The cluster forms when all seeds answer, and they are at least this many.
  bootstrap_expect: 3
  # Authenticates the nodes, and encrypts their traffic. Keep a copy with your backups.
  secret_file: /etc/flotilla/cluster.secret
  # The Raft log. Put it on an SSD, and never share it between nodes.
  data_dir: /var/lib/flotilla
  # Three voters survive the loss of one node, and five the loss of two.
  # voters: 3

# The console and `flotilla admin`.
admin:
  # bind: 127.0.0.1:7891
  token_file: /etc/flotilla/admin.token

# Serves /metrics. Keep this port private.
prometheus:
  port: 6789

logging:
  level: info
  # json: true

room:
  # With false, only your backend creates rooms.
  auto_create: true
  # Seconds that a room stays open before its first participant, and after its last.
  empty_timeout: 300
  departure_timeout: 20
  # Keep a removed participant from joining again with the same token.
  # revoke_tokens_on_removal: true

# limit:
#   # Your load balancers. Without this, their connections that have no valid token yet share one limit.
#   proxy_addresses: [10.0.0.0/8]

# Events for your backend, signed with the first API key. See docs/webhooks.md.
# webhook:
#   urls: [https://backend.example.org/livekit]

# The bucket for recordings that name no store. See docs/recording.md.
# recording:
#   storage:
#     s3: { bucket: recordings, region: eu-central-1 }
#     use_cloud_role: true

# Replaces Redis for LiveKit's SIP, egress and ingress workers. See docs/workers.md.
# worker_bus:
#   bind: 0.0.0.0:6379
#   password_file: /etc/flotilla/bus.password
