// Runs LiveKit's server tests against Flotilla processes, which read each test's configuration. A test that asks
// for two servers gets a three-node cluster. See build.sh.
package test

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/livekit/livekit-server/pkg/config"
	"github.com/livekit/livekit-server/pkg/service"
	"github.com/livekit/protocol/livekit"
	"gopkg.in/yaml.v3"
)

type flotilla struct {
	// Always nil. The embedded type lets the disabled test steps compile.
	*service.LivekitServer
	port      uint32
	folder    string
	processes []*exec.Cmd
}

var bootstrapNode *flotilla

func newFlotilla(settings *config.Config, _ any) (*flotilla, error) {
	folder, err := os.MkdirTemp("", "flotilla-suite")
	node := &flotilla{port: settings.Port, folder: folder}
	if settings.Port != secondServerPort {
		bootstrapNode = node
		node.launch(settings, 1, settings.Port, "cluster init")
		return node, err
	}
	const join = "cluster join --peer 127.0.0.1:7885"
	node.launch(settings, 2, secondServerPort, join)
	bootstrapNode.launch(settings, 3, secondServerPort+1000, join)
	waitFor(func() bool {
		status, _ := exec.Command(os.Getenv("FLOTILLA_BIN"), "admin", "--address", "127.0.0.1:7886", "--json", "status").Output()
		return strings.Count(string(status), `"voter"`) >= 3
	})
	return node, err
}

func (node *flotilla) launch(settings *config.Config, id int, port uint32, prepare string) {
	body, err := yaml.Marshal(settings)
	orPanic(err)
	flags := fmt.Sprintf(" --node-id %d --data-dir %s/%d --port %d --udp-port %d --rtc.tcp_port %d"+
		" --cluster.bind 127.0.0.1:%d --admin.bind 127.0.0.1:%d --cluster.secret the-secret-of-the-suite"+
		" --cluster.failure_detection 2s", id, node.folder, id, port, port+1, port+2, port+5, port+6)
	// Pass these two settings as flags, because yaml.Marshal omits zero and false values.
	flags += fmt.Sprintf(" --limit.signal_message_size_limit %d --room.auto_create=%t", settings.Limit.SignalMessageSizeLimit, settings.Room.AutoCreate)
	command := func(words string) *exec.Cmd {
		made := exec.Command(os.Getenv("FLOTILLA_BIN"), append(strings.Fields(words+flags), "--config-body", string(body))...)
		made.Stdout, made.Stderr = os.Stdout, os.Stderr
		return made
	}
	orPanic(command(prepare).Run())
	process := command("start")
	orPanic(process.Start())
	node.processes = append(node.processes, process)
	waitFor(func() bool {
		response, err := http.Get(fmt.Sprintf("http://127.0.0.1:%d", port))
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	})
}

func (node *flotilla) Start() error        { return nil }
func (node *flotilla) IsRunning() bool     { return true }
func (node *flotilla) HTTPPort() int       { return int(node.port) }
func (node *flotilla) Node() *livekit.Node { return &livekit.Node{} }

func (node *flotilla) Stop(bool) {
	for _, process := range node.processes {
		_ = process.Process.Kill()
		_ = process.Wait()
	}
	_ = os.RemoveAll(node.folder)
	http.DefaultClient.CloseIdleConnections()
}

// Close deletes the tests' room.
func (node *flotilla) Close(any) {
	api := livekit.NewRoomServiceJSONClient(fmt.Sprintf("http://localhost:%d", node.port), http.DefaultClient)
	_, err := api.DeleteRoom(contextWithToken(createRoomToken()), &livekit.DeleteRoomRequest{Room: testRoom})
	orPanic(err)
}

// waitFor polls until the condition holds or the test times out.
func waitFor(holds func() bool) {
	for !holds() {
		time.Sleep(20 * time.Millisecond)
	}
}

func orPanic(err error) {
	if err != nil {
		panic(err)
	}
}
