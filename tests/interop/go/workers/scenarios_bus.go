package main

// Scenarios of the embedded bus and of the connection to Redis.

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

// rawConnection speaks RESP2 without a client library, which would hide a closed connection.
type rawConnection struct {
	net.Conn
	lines *bufio.Reader
}

func connectRaw(node int) *rawConnection {
	c := must(net.Dial("tcp", setup.Buses[node]))
	return &rawConnection{c, bufio.NewReader(c)}
}

func logIn(node int) *rawConnection {
	c := connectRaw(node)
	c.command("+OK", "AUTH", setup.Password)
	return c
}

func (c *rawConnection) send(words ...string) error {
	frame := fmt.Appendf(nil, "*%d\r\n", len(words))
	for _, word := range words {
		frame = fmt.Appendf(frame, "$%d\r\n%s\r\n", len(word), word)
	}
	c.SetDeadline(time.Now().Add(10 * time.Second))
	_, err := c.Write(frame)
	return err
}

// expectReply takes the beginning of each line, with spaces between them.
func (c *rawConnection) expectReply(reply string) {
	c.SetDeadline(time.Now().Add(10 * time.Second))
	for prefix := range strings.SplitSeq(reply, " ") {
		line := must(c.lines.ReadString('\n'))
		expect(strings.HasPrefix(line, prefix), "expected %q, got %.80q", reply, line)
	}
}

func (c *rawConnection) command(reply string, words ...string) {
	check(c.send(words...))
	c.expectReply(reply)
}

func (c *rawConnection) expectClosed() {
	c.SetDeadline(time.Now().Add(15 * time.Second))
	_, err := io.Copy(io.Discard, c)
	expect(!os.IsTimeout(err), "the connection is still open")
}

// survivesOutage checks that only calls to workers fail between begin and end, and that a node can start meanwhile.
func survivesOutage(begin, end func()) {
	w := newFleet()
	id := startEgress("Web", webPage)
	use(0, 1)
	ann := user("call", "ann")
	begin()
	expectUnavailable(w.trunk, ".")
	w.recorder.finish(id)
	killNodes(2)
	startNodes(2)
	use(0, 1, 2)
	expectUnavailable(w.trunk, ".")
	ann.publish("mic")
	user("call", "bob").publish("mic")
	poll("RoomService.ListParticipants", `{"room":"call"}`).becomes(`{"participants":[{"tracks":[{}]},{"tracks":[{}]}]}`)
	inboundTrunk(`"numbers":["+15550101"]`)
	egressReaches(id, "ACTIVE")
	end()
	expectCompleted(id)
	// A refused request must not reach a worker later.
	w.phone.got("CreateSIPParticipant")().is(`[]`)
	w.recorder.got("StartEgress")().is(`[{}]`)
	w.expectServed()
}

func survivesFailover(cause func(*redis.SentinelClient)) {
	w := newFleet()
	w.expectServed()
	id := startEgress("Web", webPage)
	sentinel := redis.NewSentinelClient(&redis.Options{Addr: setup.Sentinels[0], Password: setup.Password})
	cause(sentinel)
	expect(within(30, func() bool {
		return strings.Join(sentinel.GetMasterAddrByName(background, "bus").Val(), ":") != setup.Buses[0]
	}), "Sentinel chose no new master")
	pause(3) // Sentinel announces the change to the workers a little later
	w.expectServed()
	stopEgress(id)
}

func init() {
	// On Redis, this scenario shows that its expectations are those of the real server.
	scenarios["bus_commands"] = func() {
		connect := func(node int, password string) *redis.Client {
			return redis.NewClient(&redis.Options{Addr: setup.Buses[node], Password: password, DB: min(len(password), 2)})
		}
		const channel = "Service|Method|topic|REQ"
		a, b := connect(0, setup.Password), connect(1, setup.Password)
		expect(a.Do(background, "nonsense").Err() != nil, "an unknown command succeeded")
		subscription := connect(2, setup.Password).Subscribe(background, channel)
		must(subscription.ReceiveTimeout(background, 5*time.Second))
		for _, password := range []string{"", "wrong"} {
			expect(connect(0, password).Publish(background, channel, "x").Err() != nil, "published with the password %q", password)
		}
		payload := func(i int) string { return fmt.Sprint(i, strings.Repeat("\x00\r\n\xff", i*i*50)) }
		batch := a.Pipeline()
		for i := range 25 {
			batch.Publish(background, channel, payload(i))
		}
		must(batch.Exec(background))
		for i := range 25 {
			message := must(subscription.ReceiveTimeout(background, 5*time.Second))
			expect(message.(*redis.Message).Payload == payload(i), "message %d differs", i)
		}
		lock := func(c *redis.Client) bool { return must(c.SetNX(background, "k", 1, 5*time.Second).Result()) }
		expect(lock(a) && !lock(b), "SET NX must succeed once for all nodes")
		expect(within(10, func() bool { return lock(b) }), "the key does not expire")
	}

	// Each node dies in turn: so do the leader, and the node that the workers use.
	scenarios["bus_node_killed"] = func() {
		dispatchRule(`"trunk_ids":[%q],"rule":{"dispatch_rule_direct":{"room_name":"r"}}`, inboundTrunk(`"numbers":["+15550100"]`))
		for n := range 3 {
			recorder, phone := newEgress(n), newSIP(n)
			id := startEgress("Web", webPage)
			killNodes(n)
			pause(5)
			phone.routed("+15550199", "+15550100", "").is(`{"room_name":"r"}`)
			stopEgress(id)
			expect(within(20, func() bool { return hooks.count("egress_ended") == n+1 }), "%d egress_ended for %d jobs", hooks.count("egress_ended"), n+1)
			recorder.die()
			startNodes(n)
		}
	}

	scenarios["embedded_replies"] = func() {
		c := connectRaw(0)
		c.command("-NOAUTH", "SUBSCRIBE", "a")
		c.command("-", "AUTH", "hushhush-wrong")
		c = logIn(0)
		c.command("-ERR", "GET", "k")
		c.command("-ERR", "PUBLISH")
		c.command("+PONG", "ping")
		c.command("+OK", "SELECT", "3")
		c.command("+OK", "SET", "k", "1", "EX", "5", "NX")
		c.command("$-1", "SET", "k", "1", "EX", "5", "NX")
		c.command("*3 $9 subscribe $1 a :1", "SUBSCRIBE", "a")
		c.command("*2 $4 pong $0 ", "PING")
		c.command("*3 $11 unsubscribe $1 a :0", "UNSUBSCRIBE", "a")
		c.command("+OK", "QUIT")
		c.expectClosed()
	}

	scenarios["embedded_huge_command"] = func() {
		w, bystander, c := newFleet(0), logIn(0), logIn(0)
		c.command(":", "PUBLISH", "a", strings.Repeat("x", 2<<20-1024))
		c.send("PUBLISH", "a", strings.Repeat("x", 2<<20+1024))
		c.expectClosed()
		bystander.command("+PONG", "PING")
		w.expectServed()
	}

	scenarios["embedded_slow_reader"] = func() {
		w, publisher, slow, fast := newFleet(0), logIn(0), logIn(0), logIn(0)
		for _, c := range []*rawConnection{slow, fast} {
			c.command("*3 $9 subscribe $1 a :1", "SUBSCRIBE", "a")
		}
		// 40 MiB exceed the limit of 16 MiB together with the kernel's buffers.
		for range 160 {
			publisher.command(":", "PUBLISH", "a", strings.Repeat("x", 256<<10))
			fast.expectReply("*3 $7 message $1 a $262144 x")
		}
		slow.expectClosed()
		w.expectServed()
	}

	scenarios["embedded_drain"] = func() {
		w, drained, bystander := newFleet(0), logIn(0), logIn(1)
		id := startEgress("Web", webPage)
		ask("drain", 0)
		drained.expectClosed()
		bystander.command("+PONG", "PING")
		use(1, 2)
		w.expectServed()
		stopEgress(id)
	}

	scenarios["redis_outage"] = func() {
		survivesOutage(func() { ask("kill_redis") }, func() { ask("start_redis") })
	}

	scenarios["redis_frozen"] = func() {
		survivesOutage(func() { ask("freeze_redis") }, func() { ask("thaw") })
	}

	scenarios["redis_wrong_password"] = func() {
		admin := logIn(0)
		survivesOutage(func() {
			admin.command("+OK", "CONFIG", "SET", "requirepass", "another")
			admin.command(":", "CLIENT", "KILL", "USER", "default")
		}, func() { admin.command("+OK", "CONFIG", "SET", "requirepass", setup.Password) })
	}

	scenarios["sharded_redis"] = func() { newFleet().expectServed() }

	// The nodes use Redis's TLS port, and the workers its plain port.
	scenarios["tls_client_certificate"] = func() {
		w := newFleet()
		w.expectServed()
		ask("reconfigure", "redis.tls", parse(`{"server_name":"other.test"}`).value)
		expectUnavailable(w.trunk, ".")
		ask("reconfigure", "redis.tls", parse(`{"insecure":true,"ca_cert_file":null}`).value)
		w.expectServed()
		ask("reconfigure", "redis.tls", parse(`{"client_cert_file":null,"client_key_file":null}`).value)
		expectUnavailable(w.trunk, ".")
	}

	scenarios["sentinel_master_killed"] = func() {
		survivesFailover(func(*redis.SentinelClient) { ask("kill_redis") })
	}

	// The former master stays up, so no broken connection tells the nodes of the change.
	scenarios["sentinel_planned_failover"] = func() {
		survivesFailover(func(sentinel *redis.SentinelClient) { check(sentinel.Failover(background, "bus").Err()) })
	}

	// go-redis works with both of these settings.
	scenarios["redis_restricted_user"] = func() {
		admin := logIn(0)
		admin.command("+OK", "ACL", "SETUSER", "default", "-pubsub", "nopass")
		admin.command(":", "CLIENT", "KILL", "USER", "default")
		pause(1)
		newFleet().expectServed()
	}
}
