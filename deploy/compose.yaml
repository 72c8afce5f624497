# Three nodes and a load balancer on one host. docs/deployment.md shows how to write the `.env` file.
name: flotilla

x-environment: &environment
  LIVEKIT_KEYS: "${API_KEY:?set it in .env}: ${API_SECRET:?set it in .env}"
  FLOTILLA_CLUSTER_SECRET: ${CLUSTER_SECRET:?set it in .env}
  FLOTILLA_CLUSTER_SEEDS: n1:7890,n2:7890,n3:7890
  FLOTILLA_CLUSTER_BOOTSTRAP_EXPECT: 3
  # The console's token is the API secret. Only this host reaches the consoles, at ports 7891 to 7893.
  FLOTILLA_ADMIN_BIND: 0.0.0.0:7891
  FLOTILLA_ADMIN_TOKEN: ${API_SECRET}
  FLOTILLA_RTC_NODE_IP: ${HOST_IP:?set it in .env to the address at which clients reach this host}
  # The bus is not published. A worker has the API secret anyway, so that is its password.
  FLOTILLA_WORKER_BUS_BIND: 0.0.0.0:6379
  FLOTILLA_WORKER_BUS_PASSWORD: ${API_SECRET}
  FLOTILLA_INGRESS_RTMP_BASE_URL: rtmp://${HOST_IP}/x
  FLOTILLA_INGRESS_WHIP_WORKER_URL: http://${HOST_IP}:8080/w

x-node: &node
  image: flotilla:0.3.0
  pull_policy: never
  command: [start]
  restart: unless-stopped
  # A stop takes up to `drain.timeout` (30 s) and 14 s more.
  stop_grace_period: 45s
  user: 10001:10001
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: { nofile: 65536 }
  # This name resolves to all running nodes.
  networks: { default: { aliases: [nodes] } }
  healthcheck:
    # Status 2 is a degraded cluster, which still serves calls.
    test: flotilla cluster status || test $$? = 2
    interval: 10s

# LiveKit's workers start with `--profile workers`; see docs/workers.md.
x-worker: &worker
  profiles: [workers]
  restart: unless-stopped
  depends_on: { n1: { condition: service_healthy } }

x-worker-environment: &worker-environment
  LIVEKIT_API_KEY: ${API_KEY}
  LIVEKIT_API_SECRET: ${API_SECRET}
  LIVEKIT_WS_URL: ws://balancer:7880

# The nodes share the host's address, so each has its own media ports.
services:
  n1:
    <<: *node
    build: { context: .., dockerfile: deploy/Dockerfile }
    environment:
      <<: *environment
      FLOTILLA_CLUSTER_ADVERTISE: n1:7890
      FLOTILLA_RTC_UDP_PORT: 7882
      FLOTILLA_RTC_TCP_PORT: 7882
    ports: ["7882:7882/udp", "7882:7882/tcp", "127.0.0.1:7891:7891"]
    volumes: ["n1:/var/lib/flotilla"]
  n2:
    <<: *node
    environment:
      <<: *environment
      FLOTILLA_CLUSTER_ADVERTISE: n2:7890
      FLOTILLA_RTC_UDP_PORT: 7898
      FLOTILLA_RTC_TCP_PORT: 7883
    ports: ["7898:7898/udp", "7883:7883/tcp", "127.0.0.1:7892:7891"]
    volumes: ["n2:/var/lib/flotilla"]
  n3:
    <<: *node
    environment:
      <<: *environment
      FLOTILLA_CLUSTER_ADVERTISE: n3:7890
      FLOTILLA_RTC_UDP_PORT: 7914
      FLOTILLA_RTC_TCP_PORT: 7884
    ports: ["7914:7914/udp", "7884:7884/tcp", "127.0.0.1:7893:7891"]
    volumes: ["n3:/var/lib/flotilla"]
  balancer:
    image: caddy:2
    restart: unless-stopped
    ports: ["7880:7880"]
    configs: [{ source: balancer, target: /etc/caddy/Caddyfile }]
  sip:
    <<: *worker
    image: livekit/sip
    environment:
      <<: *worker-environment
      SIP_CONFIG_BODY: |
        redis: { address: "nodes:6379", password: "${API_SECRET}" }
        nat_1_to_1_ip: ${HOST_IP}
        rtp_port: 10000-10099
    ports: ["5060:5060/udp", "5060:5060/tcp", "10000-10099:10000-10099/udp"]
  egress:
    <<: *worker
    image: livekit/egress:v1.14.1
    environment:
      <<: *worker-environment
      EGRESS_CONFIG_BODY: |
        redis: { address: "nodes:6379", password: "${API_SECRET}" }
        insecure: true
    shm_size: 1gb
    volumes: ["./recordings:/out"]
  ingress:
    <<: *worker
    image: livekit/ingress:v1.5.0
    environment:
      <<: *worker-environment
      INGRESS_CONFIG_BODY: |
        redis: { address: "nodes:6379", password: "${API_SECRET}" }
        rtc_config: { node_ip: "${HOST_IP}", udp_port: 7930 }
    ports: ["1935:1935", "8080:8080", "7930:7930/udp"]

configs:
  balancer:
    content: |
      {
        # Caddy logs each request that no node answers. This filter removes tokens and stream keys.
        log {
          format filter {
            wrap json
            fields {
              request>uri regexp (\?|/w/).* $$1
            }
          }
        }
      }
      :7880 {
        reverse_proxy n1:7880 n2:7880 n3:7880 {
          lb_policy least_conn
          lb_try_duration 3s
          fail_duration 2s
          health_uri /readyz
          health_interval 500ms
        }
      }

volumes: { n1: {}, n2: {}, n3: {} }
