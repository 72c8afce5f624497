// Command workers runs one scenario with stand-ins for LiveKit's egress, ingress and SIP workers.
// test_workers.py starts it, and owns the nodes and Redis.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// Every credential in a scenario begins with this word. Flotilla's logs and data files must not contain it.
const marker = "hushhush"

var (
	scenarios = map[string]func(){}
	ending    sync.Mutex
)

func main() {
	connectHarness()
	scenarios[os.Args[1]]()
	ending.Lock()
}

// fail ends the run, and names the line of the scenario.
func fail(format string, args ...any) {
	ending.Lock()
	callers := ""
	for depth := 1; depth < 20; depth++ {
		if _, file, line, _ := runtime.Caller(depth); strings.HasPrefix(filepath.Base(file), "scenarios") {
			callers += fmt.Sprintf(" %s:%d", filepath.Base(file), line)
		}
	}
	fmt.Fprintf(os.Stderr, "FAIL%s: %.1500s\n", callers, strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", " "))
	os.Exit(1)
}

func expect(ok bool, format string, args ...any) {
	if !ok {
		fail(format, args...)
	}
}

func check(err error) { expect(err == nil, "%v", err) }

func must[T any](value T, err error) T {
	check(err)
	return value
}

func trace(args ...any) {
	fmt.Fprintf(os.Stderr, "%s %s", time.Now().UTC().Format("15:04:05.000"), fmt.Sprintln(args...))
}

func pause(seconds float64) { time.Sleep(time.Duration(seconds * float64(time.Second))) }

func within(seconds float64, done func() bool) bool {
	for start := time.Now(); !done(); pause(0.2) {
		if time.Since(start).Seconds() > seconds {
			return false
		}
	}
	return true
}

// doc is a message as JSON, with the schema's field names.
type doc struct{ value any }

func parse(format string, args ...any) (d doc) {
	check(json.Unmarshal(fmt.Appendf(nil, format, args...), &d.value))
	return d
}

func toDoc(m proto.Message) doc {
	return parse("%s", must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)))
}

func (d doc) String() string {
	if text, ok := d.value.(string); ok {
		return text
	}
	return string(must(json.Marshal(d.value)))
}

func (d doc) number() int { return int(d.value.(float64)) }

// at follows a path such as "items.0.status".
func (d doc) at(path string) doc {
	for _, key := range strings.Split(path, ".") {
		fields, _ := d.value.(map[string]any)
		items, _ := d.value.([]any)
		d.value = fields[key]
		if i, err := strconv.Atoi(key); err == nil && i < len(items) {
			d.value = items[i]
		}
	}
	return d
}

// matches compares with a pattern. Objects may have more fields, null means absent, and "~..." is a regular expression.
func matches(got, pattern any) bool {
	switch want := pattern.(type) {
	case map[string]any:
		fields, ok := got.(map[string]any)
		for key := range want {
			ok = ok && matches(fields[key], want[key])
		}
		return ok
	case []any:
		items, _ := got.([]any)
		return slices.EqualFunc(items, want, matches)
	case string:
		if text, ok := got.(string); ok && strings.HasPrefix(want, "~") {
			return regexp.MustCompile(want[1:]).MatchString(text)
		}
	}
	return got == pattern
}

func (d doc) is(pattern string, args ...any) doc {
	want := parse(pattern, args...)
	expect(matches(d.value, want.value), "expected %s, got %s", want, d)
	return d
}

// view is a value that changes.
type view func() doc

func (v view) becomes(pattern string, args ...any) doc { return v.becomesWithin(15, pattern, args...) }

func (v view) becomesWithin(seconds float64, pattern string, args ...any) (last doc) {
	want := parse(pattern, args...)
	within(seconds, func() bool { last = v(); return matches(last.value, want.value) })
	return last.is(pattern, args...)
}

// settles also demands that the value still matches a little later, which finds duplicates.
func (v view) settles(pattern string, args ...any) doc {
	v.becomes(pattern, args...)
	pause(1.5)
	return v().is(pattern, args...)
}

// where keeps the items of a list that match a pattern.
func (v view) where(pattern string, args ...any) view {
	want := parse(pattern, args...)
	return func() doc {
		return doc{slices.DeleteFunc(v().value.([]any), func(item any) bool { return !matches(item, want.value) })}
	}
}

// journal collects the messages that a peer received.
type journal struct {
	lock  sync.Mutex
	names []string
	docs  []doc
}

func (j *journal) note(name string, m proto.Message) {
	d := toDoc(m)
	trace("received", name, d)
	j.lock.Lock()
	defer j.lock.Unlock()
	j.names, j.docs = append(j.names, name), append(j.docs, d)
}

// got lists the messages whose name has this prefix.
func (j *journal) got(prefix string) view {
	return func() doc {
		j.lock.Lock()
		defer j.lock.Unlock()
		items := []any{}
		for i, name := range j.names {
			if strings.HasPrefix(name, prefix) {
				items = append(items, j.docs[i].value)
			}
		}
		return doc{items}
	}
}

func (j *journal) count(prefix string) int { return len(j.got(prefix)().value.([]any)) }
