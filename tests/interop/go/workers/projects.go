package main

// The stand-ins' part of a test in test_projects_calls.py. It needs that file's harness,
// so its name keeps it from test_workers.py, which runs the scenarios in scenarios*.go.

func init() {
	scenarios["projects"] = func() {
		phone, _, encoder := newSIP(), newEgress(), newIngress()
		for _, project := range ask("start_jobs").value.([]any) {
			check(encoder.push(doc{project}.at("key").String()))
			phone.inbound("+15550198", doc{project}.at("number").String())
		}
		ask("check_rooms")
	}
}
