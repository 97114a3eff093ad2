package flow

import (
	"cmp"
	"fmt"
)

// Workflow is a registered function with input In and result Out. It is safe for concurrent use.
type Workflow[In, Out any] struct {
	engine *Engine
	name   string
}

// workflowFunc decodes a run's input, calls the user's function and encodes its result. It is nil in a process that only starts runs.
type workflowFunc func(c *Context, input payload) (payload, error)

// Register adds a workflow to e under a name, which each run stores. Call it before Engine.Run. fn must follow the package's rules of
// determinism. A run ends DONE with fn's result, or FAILED with fn's error, or CANCELLED if that error matches ErrCancelled. fn may also
// return ContinueAsNew.
//
// fn may be nil in a process that only starts runs. If an engine lacks a run's workflow, the run is retried at intervals of up to 10 s
// until another engine takes it.
//
// Register panics if name is invalid or taken, or if Run or Drain is in progress.
func Register[In, Out any](e *Engine, name string, fn func(*Context, In) (Out, error)) *Workflow[In, Out] {
	var def workflowFunc
	if fn != nil {
		def = func(c *Context, input payload) (payload, error) {
			out, err := fn(c, decodeInput[In](c, input))
			if next := asContinueAsNew(err); next != nil {
				input, err := encodeInput[In](e, c.RunID(), next.in)
				c.blockIfInvalid("ContinueAsNew", err)
				return input, next
			}
			if err != nil {
				return payload{}, err
			}
			result, err := encodeAs[Out](e, c.RunID(), "result", out, maxInputOrResultBytes)
			if err != nil && len(openSteps(c.activation.actions())) > 0 { // block the run; failing it would refund an order that has succeeded
				c.blockIfInvalid("the workflow", err)
			}
			return result, err
		}
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.addWorkflowLocked("Register", name, def)
	return &Workflow[In, Out]{e, name}
}

// addWorkflowLocked registers def under a name, or panics. caller is the exported function that the panic names. e.mu must be held.
func (e *Engine) addWorkflowLocked(caller, name string, def workflowFunc) {
	_, isTaken := e.workflowsByName[name]
	e.checkNewNameLocked(caller, name, isTaken)
	e.workflowsByName = withKey(e.workflowsByName, name, def)
}

// checkNewNameLocked panics if a workflow or an action cannot be registered under the name now.
func (e *Engine) checkNewNameLocked(caller, name string, isTaken bool) {
	switch err := validateName("name", name); {
	case err != nil:
		panic(fmt.Sprintf("flow: %s: %v", caller, err))
	case isTaken:
		panic(fmt.Sprintf("flow: %s: the name %q is taken", caller, name))
	case e.isRunningOrDraining:
		panic(fmt.Sprintf("flow: %s: cannot add %q while the engine runs", caller, name))
	}
}

// ContinueAsNew returns an error that makes a run continue with a new input and without checkpoints. The workflow function must return
// that error without joining another error to it. Use it before a run has about 10,000 checkpoints, because each replay goes through them
// all. The run keeps its ID, labels, state, replies, unread signals, stream and deadline. It also keeps a cancellation that no call has
// returned yet. Its unfinished children from StartChild are cancelled. An open action blocks the run, so call Keep first.
//
// A run that is not a child keeps its original input beside the new one, so both count toward the 16 MiB of its document.
func ContinueAsNew(in any) error { return &continueAsNewError{in} }

type continueAsNewError struct{ in any }

func (*continueAsNewError) Error() string { return "flow: continue as new" }

// asContinueAsNew returns the ContinueAsNew error in err, or nil if err holds any other error, such as a sibling branch's.
func asContinueAsNew(err error) (first *continueAsNewError) {
	for _, cause := range rootCauses(err) {
		next, ok := cause.(*continueAsNewError)
		if !ok {
			return nil
		}
		first = cmp.Or(first, next)
	}
	return first
}

// Handle returns the handle of the workflow's run with the given ID. It does not check that the run exists.
func (w *Workflow[In, Out]) Handle(id string) *Handle[Out] {
	return &Handle[Out]{engine: w.engine, workflow: w.name, id: id}
}
