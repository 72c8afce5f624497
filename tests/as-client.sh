#!/bin/sh
# Runs a command with the names and the authority of a test: FOLDER/hosts, and the files of certificate.sh.
#
#   ip netns exec NAMESPACE tests/as-client.sh FOLDER COMMAND...
set -eu
export HOME="$1" SSL_CERT_FILE="$1/ca.pem"
shift
exec unshare --mount sh -c 'mount --bind "$HOME/hosts" /etc/hosts && exec "$@"' sh "$@"
