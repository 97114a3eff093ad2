package flow

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file moves a run to another workflow of its queue.

// ContinueAsNew is like the function ContinueAsNew, but the run continues as a run of w, in one commit. Return both results from the
// workflow function. The run is blocked unless w is registered in the same Engine and has the same result type.
//
// Lists, Describe and statistics then show the run under w. Its ID belongs to both workflows, so Handle, SignalWithStart and
// StartOptions.Rerun work through either, and a parent gets the result of w. Only the workflow that has started the run can repeat its
// Start, and a run that starts over for an unread signal does so in that workflow. See docs/flow/deploys.md#moving-an-endless-run.
func (w *Workflow[In, Out]) ContinueAsNew(in In) (Out, error) {
	target := &moveTarget{resultType: reflect.TypeFor[Out](), encodeInput: encodeInput[In]}
	if w != nil {
		target.engine = w.engine
		target.workflow = w.name
	}
	return *new(Out), &continueAsNewError{in: in, target: target}
}

// moveTarget is the workflow in which a run continues.
type moveTarget struct {
	engine      *Engine // nil unless Register has returned the Workflow
	workflow    string
	resultType  reflect.Type
	encodeInput func(*Engine, any) (payload, error)
}

// encodeNextInput returns the input of the next generation, or blocks the run. In and Out are the types of the current workflow.
func encodeNextInput[In, Out any](c *Context, next *continueAsNewError) payload {
	e := c.activation.Engine
	encode := encodeInput[In]
	if next.target != nil {
		c.blockIfInvalid("Workflow.ContinueAsNew", next.target.validate(e, reflect.TypeFor[Out]()))
		encode = next.target.encodeInput
	}
	input, err := encode(e, next.in)
	c.blockIfInvalid("ContinueAsNew", err)
	return input
}

func (t *moveTarget) validate(e *Engine, resultType reflect.Type) error {
	switch {
	case t.engine != nil && t.engine.name != e.name:
		return invalid("w", fmt.Sprintf("must belong to the run's queue %q, but %q belongs to %q", e.name, t.workflow, t.engine.name))
	case t.engine != e:
		return invalid("w", "must be registered in the engine that executes the run")
	case t.resultType != resultType: // the old workflow's handles and a waiting parent decode the result as their own type
		return invalid("w", fmt.Sprintf("must have the result type %v, but %q has %v", resultType, t.workflow, t.resultType))
	}
	return nil
}

// moveTo changes the run's workflow. Call it after endPeriod, which records the old one.
func (r *run) moveTo(workflow string) {
	if !r.belongsTo(workflow) {
		r.Workflows = append(slices.Clip(r.allWorkflows()), workflow)
	}
	r.DefinitionID = workflow
}

// allWorkflows returns each workflow that a run with r's ID has had, in the order of their first use.
func (r *run) allWorkflows() []string {
	if len(r.Workflows) == 0 {
		return []string{r.DefinitionID}
	}
	return r.Workflows
}

// belongsTo reports whether the named workflow's handles and starts may refer to r.
func (r *run) belongsTo(workflow string) bool {
	return r.DefinitionID == workflow || slices.Contains(r.Workflows, workflow)
}

// workflowIndex returns the index of the current workflow in allWorkflows.
func (r *run) workflowIndex() int { return max(slices.Index(r.Workflows, r.DefinitionID), 0) }

// workflowAt returns the workflow with a stored index, or the current one if the index is damaged.
func (r *run) workflowAt(index int) string {
	if index < 0 || index >= len(r.Workflows) {
		return r.DefinitionID
	}
	return r.Workflows[index]
}

// firstWorkflow returns the workflow that takes the input from firstArguments.
func (r *run) firstWorkflow() string {
	if r.FirstOptions.ValidIn != r.Generation {
		return r.DefinitionID
	}
	return r.workflowAt(r.FirstOptions.Workflow)
}

// inheritWorkflows lets the workflows of the run old refer to r, which replaces it. Otherwise a process that still calls one of them would
// lose the ID.
func (r *run) inheritWorkflows(old *run) {
	r.Workflows = old.Workflows
	if r.FirstOptions.ValidIn == r.Generation {
		r.FirstOptions.Workflow = r.workflowIndex()
	}
}

func (r *run) describePeriod(p runformat.EndedPeriod) Period {
	return Period{p.Number, p.StartedAt, p.EndedAt, p.EndedBy, p.Status, r.workflowAt(p.Workflow)}
}
