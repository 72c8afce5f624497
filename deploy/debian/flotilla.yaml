# All nodes use the same files in this folder. `flotilla config-reference` describes every key.
key_file: /etc/flotilla/keys.yaml
rtc:
  udp_port: 7882
  # Behind NAT, as on most cloud machines, find the public address by STUN:
  # use_external_ip: true
cluster:
  # These two keys describe a single node. For a cluster, change them before the first start:
  # seeds: [n1:7890, n2:7890, n3:7890]
  # bootstrap_expect: 3
  seeds: [127.0.0.1:7890]
  bootstrap_expect: 1
  secret_file: /etc/flotilla/cluster.secret
  data_dir: /var/lib/flotilla
admin:
  token_file: /etc/flotilla/admin.token
