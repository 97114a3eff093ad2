package main

import (
	"context"
	"strings"
	"testing"
)

// fakeWorkflows reports fixed results. It is also a server without any usage.
type fakeWorkflows struct {
	server
	result                 int
	workflows, checkpoints int64
}

func (f fakeWorkflows) runWorkflow(context.Context) (int, error) { return f.result, nil }
func (f fakeWorkflows) usage(context.Context) (usage, error)     { return usage{}, nil }
func (f fakeWorkflows) stop()                                    {}

func (f fakeWorkflows) countStored(context.Context) (workflows, checkpoints int64, err error) {
	return f.workflows, f.checkpoints, nil
}

func TestWorkflowRowVerifiesItsWork(t *testing.T) {
	for _, tc := range []struct {
		name    string
		engine  fakeWorkflows
		isValid bool
	}{
		{"complete", fakeWorkflows{result: 5, workflows: 10, checkpoints: 50}, true},
		{"wrong result", fakeWorkflows{result: 4, workflows: 10, checkpoints: 50}, false},
		{"unfinished workflow", fakeWorkflows{result: 5, workflows: 9, checkpoints: 50}, false},
		{"missing checkpoint", fakeWorkflows{result: 5, workflows: 10, checkpoints: 49}, false},
	} {
		err := measureWorkflows(t.Context(), tc.engine, 1, &meter{jobs: 8, server: tc.engine})
		if (err == nil) != tc.isValid {
			t.Errorf("%s: got %v", tc.name, err)
		}
	}
}

func TestFlowTableComparesWithDBOSAndBaseline(t *testing.T) {
	all := samples{
		stepsRow:          {defaultName: {{Time: 500, CPU: 1000, Commands: 2}}, dbosName: {{Time: 9, CPU: 9}}},
		flowConcurrentRow: {defaultName: {{Time: 1000, CPU: 1500, Commands: 4}}, dbosName: {{Time: 2500, CPU: 3000}}},
	}
	table := (&Results{Rows: all.results()}).flowMarkdown()
	for _, want := range []string{
		"| 32 callers, workflows/s | 1,000 |  | 400 |  |",
		"| … ÷ DBOS | 2.50 (2.50 to 2.50) |  |  | ≥ 2 |",
		"| … CPU ÷ baseline | 1.50 (1.50 to 1.50) **missed** |  |  | ≤ 1.25 |",
		"| … commands per workflow | 4.00 |  |  | ≤ 4.5 |",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("missing %q in\n%s", want, table)
		}
	}
}
