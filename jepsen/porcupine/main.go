// Command porcupine is an independent linearizability checker for `chaos` histories.
//
// It reads Jepsen-style JSON lines, groups the `read` and `write` operations by key, and checks
// whether each key is a linearizable register. It shares no code with the Rust checkers and ignores versions.
// Exit code 0: linearizable; 1: not linearizable; 2: unreadable history or undecided key.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"math"
	"os"
	"sort"
	"time"

	"github.com/anishathalye/porcupine"
)

// line is one JSON entry of the operation history: an invocation or a completion.
type line struct {
	Time    int64  `json:"time"`
	Process string `json:"process"`
	Type    string `json:"type"`
	F       string `json:"f"`
	Key     string `json:"key"`
	Value   string `json:"value"`
}

// access is a read or a write of one key.
type access struct {
	write bool
	value string
}

func register() porcupine.Model {
	return porcupine.Model{
		Init: func() interface{} { return "" },
		Step: func(state, input, output interface{}) (bool, interface{}) {
			if in := input.(access); in.write {
				return true, in.value
			}
			return output.(string) == state.(string), state
		},
		DescribeOperation: func(input, output interface{}) string {
			if in := input.(access); in.write {
				return fmt.Sprintf("write %q", in.value)
			}
			return fmt.Sprintf("read %q", output)
		},
	}
}

// operations groups a history by key. A write without a response may take effect at any later time.
// Failed operations and reads without a response are skipped.
func operations(path string) (map[string][]porcupine.Operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	keys := map[string][]porcupine.Operation{}
	open := map[string]line{}
	clients := map[string]int{}
	add := func(begin line, output string, end int64) {
		client, known := clients[begin.Process]
		if !known {
			client = len(clients)
			clients[begin.Process] = client
		}
		keys[begin.Key] = append(keys[begin.Key], porcupine.Operation{
			ClientId: client,
			Input:    access{begin.F == "write", begin.Value},
			Call:     begin.Time,
			Output:   output,
			Return:   end,
		})
	}
	scanner := bufio.NewScanner(file)
	scanner.Buffer(nil, 1<<20)
	for number := 1; scanner.Scan(); number++ {
		var next line
		if err := json.Unmarshal(scanner.Bytes(), &next); err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		if next.F != "read" && next.F != "write" {
			continue
		}
		if next.Type == "invoke" {
			open[next.Process] = next
			continue
		}
		begin, known := open[next.Process]
		if !known {
			return nil, fmt.Errorf("line %d: completion without an invocation", number)
		}
		delete(open, next.Process)
		switch {
		case next.Type == "ok":
			add(begin, next.Value, next.Time)
		case next.Type == "info" && begin.F == "write":
			add(begin, "", math.MaxInt64)
		}
	}
	for _, begin := range open {
		if begin.F == "write" {
			add(begin, "", math.MaxInt64)
		}
	}
	return keys, scanner.Err()
}

func main() {
	keysMax := flag.Int("keys", 60, "number of keys to check, sampled evenly")
	timeout := flag.Duration("timeout", 10*time.Second, "timeout per key")
	flag.Parse()
	if flag.NArg() != 1 {
		fmt.Fprintln(os.Stderr, "porcupine [-keys N] [-timeout T] history.jsonl")
		os.Exit(2)
	}
	keys, err := operations(flag.Arg(0))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	names := make([]string, 0, len(keys))
	for name := range keys {
		names = append(names, name)
	}
	sort.Strings(names)
	step := 1
	if *keysMax > 0 && len(names) > *keysMax {
		step = (len(names) + *keysMax - 1) / *keysMax
	}
	checked, total, code := 0, 0, 0
	for at := 0; at < len(names); at += step {
		name := names[at]
		checked++
		total += len(keys[name])
		switch porcupine.CheckOperationsTimeout(register(), keys[name], *timeout) {
		case porcupine.Illegal:
			fmt.Printf("%s: not linearizable (%d operations)\n", name, len(keys[name]))
			code = 1
		case porcupine.Unknown:
			fmt.Printf("%s: not decided within %s\n", name, *timeout)
			if code == 0 {
				code = 2
			}
		}
	}
	if code == 2 || checked == 0 {
		fmt.Printf("undecided: %d keys checked\n", checked)
		os.Exit(2)
	}
	if code == 0 {
		fmt.Printf("linearizable: %d operations on %d keys\n", total, checked)
	}
	os.Exit(code)
}
