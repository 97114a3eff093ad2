package main

import (
	"context"
	"testing"
)

// fakeWorkflows reports fixed results. It is also a server without any usage.
type fakeWorkflows struct {
	server
	result                 int
	workflows, checkpoints int64
}

func (f fakeWorkflows) RunWorkflow(context.Context) (int, error)  { return f.result, nil }
func (f fakeWorkflows) RunWithChild(context.Context) (int, error) { return f.result, nil }
func (f fakeWorkflows) usage(context.Context) (usage, error)      { return usage{}, nil }
func (f fakeWorkflows) Stop()                                     {}

func (f fakeWorkflows) CountStored(context.Context) (workflows, checkpoints int64, err error) {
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

func TestChildRowVerifiesItsWork(t *testing.T) {
	for _, tc := range []struct {
		name    string
		engine  fakeWorkflows
		isValid bool
	}{
		{"complete", fakeWorkflows{result: 1, workflows: 4}, true},
		{"wrong result", fakeWorkflows{result: 0, workflows: 4}, false},
		{"no children", fakeWorkflows{result: 1, workflows: 2}, false},
	} {
		err := measureParents(t.Context(), tc.engine, &meter{jobs: 1})
		if (err == nil) != tc.isValid {
			t.Errorf("%s: got %v", tc.name, err)
		}
	}
}
