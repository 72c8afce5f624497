#!/usr/bin/env bash
# Runs the TURN tests of LiveKit's server against a Flotilla node. Needs root.
#
#   tests/livekit-turn.sh VERSION BINARY
#
# The tests are fetched into a temporary folder. There, only their two calls that start a server are replaced.
set -euo pipefail
export FLOTILLA_BIN=$(realpath "$2")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
module=github.com/livekit/livekit-server@$1
go mod download "$module"
cp -r --no-preserve=mode "$(go env GOMODCACHE)/$module/." .
sed -i '/^func TestTurn/,/^}/ { s/createSingleNodeServer/newFlotilla/; s/waitForServerToStart(s)/s.await(t)/ }' test/*_test.go
cat >test/flotilla_test.go <<'GO'
package test

import (
	"net/http"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/livekit/livekit-server/pkg/config"
	"github.com/stretchr/testify/require"
	"gopkg.in/yaml.v3"
)

type flotilla struct{ *exec.Cmd }

func newFlotilla(change func(*config.Config)) flotilla {
	settings := config.DefaultConfig
	change(&settings)
	body, _ := yaml.Marshal(map[string]any{"turn": settings.TURN, "keys": map[string]string{testApiKey: testApiSecret}})
	return flotilla{exec.Command(os.Getenv("FLOTILLA_BIN"), "dev", "--config-body", string(body))}
}

func (node flotilla) await(t *testing.T) {
	require.Eventually(t, func() bool {
		answer, err := http.Get("http://127.0.0.1:7880")
		return err == nil && answer.StatusCode == http.StatusOK
	}, 30*time.Second, 50*time.Millisecond)
}

func (node flotilla) Stop(bool) {
	_ = node.Process.Signal(os.Interrupt)
	_ = node.Wait()
}
GO
go test -c -vet=off -o turn.test ./test
# The tests expect a host in 10.0.0.0/8.
unshare --net sh -ec '
  ip link set lo up
  ip link add one up type veth peer name two
  ip link set two up
  ip address add 10.79.0.1/24 dev one
  ./turn.test -test.v -test.run ^TestTurn'
