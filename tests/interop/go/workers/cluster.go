package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/livekit/protocol/auth"
	"github.com/livekit/protocol/webhook"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
)

const apiKey, apiSecret = "devkey", "secret"

// setup holds the addresses that the harness chose. Nodes have the indexes 0 to 2.
var setup struct {
	Nodes, Buses            [3]string
	Webhook, ExtraWebhook   string
	Password                string
	Sentinels, RedisCluster []string
}

var (
	asking            sync.Mutex
	answers           = json.NewDecoder(os.Stdin)
	down, unused      [3]atomic.Bool
	nodeTurn, apiTurn atomic.Int32
	hooks, extraHooks journal
)

// ask calls a method of `Harness` in test_workers.py. The call and its result are each one line of JSON.
func ask(words ...any) (result doc) {
	asking.Lock()
	defer asking.Unlock()
	trace(words...)
	fmt.Println(doc{words})
	check(answers.Decode(&result.value))
	return result
}

func connectHarness() {
	check(json.Unmarshal([]byte(ask("setup").String()), &setup))
	for address, events := range map[string]*journal{setup.Webhook: &hooks, setup.ExtraWebhook: &extraHooks} {
		var ids sync.Map
		go http.Serve(must(net.Listen("tcp", address)), http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			event, err := webhook.ReceiveWebhookEvent(r, auth.NewSimpleKeyProvider(apiKey, apiSecret))
			if err != nil {
				trace("bad webhook:", err)
			} else if _, repeated := ids.LoadOrStore(event.Id, nil); !repeated {
				events.note(event.Event, event)
			}
		}))
	}
}

func leader() int { return ask("leader").number() }

func others(node int) []int { return []int{(node + 1) % 3, (node + 2) % 3} }

func killNodes(nodes ...int) {
	for _, n := range nodes {
		down[n].Store(true)
	}
	ask("kill", nodes)
}

func startNodes(nodes ...int) {
	ask("start", nodes)
	for _, n := range nodes {
		down[n].Store(false)
	}
}

// use sends later joins and API calls only to these nodes.
func use(nodes ...int) {
	for n := range unused {
		unused[n].Store(!slices.Contains(nodes, n))
	}
}

// anyNode returns the addresses of the running nodes in turn.
func anyNode() string {
	for {
		if n := nodeTurn.Add(1) % 3; !down[n].Load() && !unused[n].Load() {
			return setup.Nodes[n]
		}
	}
}

// balancer stands between one worker and the bus. It spreads connections over the given nodes, and uses the others if those are down.
type balancer struct {
	net.Listener
	connections sync.Map
}

func newBalancer(preferred ...int) *balancer {
	b := &balancer{Listener: must(net.Listen("tcp", "127.0.0.1:0"))}
	go func() {
		for turn := 0; ; turn++ {
			near, err := b.Accept()
			if err != nil {
				return
			}
			b.connections.Store(near, nil)
			go func() {
				defer near.Close()
				for step := range 3 {
					if far, err := net.Dial("tcp", setup.Buses[(preferred[turn%len(preferred)]+step)%3]); err == nil {
						go func() { io.Copy(far, near); far.Close() }()
						io.Copy(near, far)
						return
					}
				}
			}()
		}
	}()
	return b
}

func (b *balancer) cut() {
	for connection := range b.connections.Range {
		connection.(net.Conn).Close()
	}
}

func token() *auth.AccessToken { return auth.NewAccessToken(apiKey, apiSecret) }

// backend calls the server API. By default it uses any node, all grants and no request id.
type backend struct {
	address, requestID string
	grants             *auth.AccessToken
}

func on(node int) backend { return backend{address: setup.Nodes[node]} }

func (b backend) withID(id string) backend {
	b.requestID = id
	return b
}

func allGrants(request doc) *auth.AccessToken {
	room := request.at("room")
	if room.value == nil {
		room = request.at("room_name")
	}
	grant := &auth.VideoGrant{RoomCreate: true, RoomList: true, RoomRecord: true, IngressAdmin: true, RoomAdmin: true, Room: room.String()}
	return token().SetVideoGrant(grant).SetSIPGrant(&auth.SIPGrant{Admin: true, Call: true})
}

// try calls a method such as "Egress.ListEgress". An error becomes {"http", "code", "msg", "meta"}, with "http" 0 if no response came.
// Calls alternate between protobuf and JSON, as the Python and Node SDKs differ in that.
func (b backend) try(method, format string, args ...any) (answer doc) {
	body := parse(format, args...)
	grants := cmp.Or(b.grants, allGrants(body))
	schema := must(protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName("livekit." + method))).(protoreflect.MethodDescriptor)
	in, out := dynamicpb.NewMessage(schema.Input()), dynamicpb.NewMessage(schema.Output())
	check(protojson.Unmarshal([]byte(body.String()), in))
	kind, encode, decode := "protobuf", proto.Marshal, proto.Unmarshal
	if apiTurn.Add(1)%2 == 0 {
		kind, encode, decode = "json", protojson.Marshal, protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal
	}
	url := "http://" + cmp.Or(b.address, anyNode()) + "/twirp/livekit." + strings.Replace(method, ".", "/", 1)
	request := must(http.NewRequest("POST", url, bytes.NewReader(must(encode(in)))))
	request.Header = http.Header{"Authorization": {"Bearer " + must(grants.ToJWT())}, "Content-Type": {"application/" + kind}}
	request.Close = true // a pooled connection may belong to a killed node
	if b.requestID != "" {
		request.Header.Set("X-Livekit-Request-Id", b.requestID)
	}
	start := time.Now()
	response, err := (&http.Client{Timeout: 90 * time.Second}).Do(request)
	if err != nil {
		return parse(`{"http":0,"msg":%q}`, err)
	}
	content := must(io.ReadAll(response.Body))
	if response.StatusCode == 200 {
		check(decode(content, out))
		answer = toDoc(out)
	} else {
		expect(bytes.HasPrefix(content, []byte("{")), "%s: %s %s", method, response.Status, content)
		answer = parse(`{"http":%d,%s`, response.StatusCode, content[1:])
	}
	trace(url, kind, body, "->", answer, time.Since(start).Round(time.Millisecond))
	return answer
}

// api is try for a call that must succeed.
func (b backend) api(method, body string, args ...any) doc {
	answer := b.try(method, body, args...)
	expect(answer.at("http").value == nil, "%s: %s", method, answer)
	return answer
}

// retry repeats a call while the answer is `unavailable`, for up to 30 s.
func (b backend) retry(method, body string, args ...any) (answer doc) {
	within(30, func() bool {
		answer = b.try(method, body, args...)
		return answer.at("code").String() != "unavailable"
	})
	return answer
}

func (b backend) poll(method, body string, args ...any) view {
	return func() doc { return b.try(method, body, args...) }
}

var try, api, retry, poll = backend{}.try, backend{}.api, backend{}.retry, backend{}.poll
