#!/bin/sh
# Runs a command with FOLDER/hosts as /etc/hosts, trusting the CA that certificate.sh wrote to FOLDER.
#
#   ip netns exec NAMESPACE tests/as-client.sh FOLDER COMMAND...
set -eu
export HOME="$1" SSL_CERT_FILE="$1/ca.pem"
shift
exec unshare --mount sh -c 'mount --bind "$HOME/hosts" /etc/hosts && exec "$@"' sh "$@"
