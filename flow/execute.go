package flow

import (
	"cmp"
	"fmt"
	"sync"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// execute calls the run's function, and then undoes its actions if necessary. It waits until that work has ended or stopped.
func (a *activation) execute() outcome {
	if err := cmp.Or(a.dryRuns.strictBug, a.checkRegistrations(), a.checkOpenActions()); err != nil {
		a.Fail(err)
		return outcome{}
	}
	if a.initial.IsUndoing() {
		return a.runRootBranch((*Context).undoActions)
	}
	o := a.runRootBranch(func(root *Context) outcome {
		root.log.setMode(a.logModeAtStart())
		result, err := a.workflowsByName[a.initial.DefinitionID](root, a.initial.Input)
		root.log.writeUndecided()
		root.checkVersionOnFirstCall()
		hasSucceeded := err == nil || asContinueAsNew(err) != nil
		a.locked(func() { a.publisher.releaseLocked(hasSucceeded) })
		return root.newOutcome(result, err)
	})
	if !o.returned || !a.history.HasActions() || a.dryRuns.isStrictCheck {
		return o
	}
	return a.runRootBranch(func(root *Context) outcome { return root.resolveOpenActions(o) })
}

// runRootBranch calls fn in a new goroutine, and waits until it has returned or stopped.
func (a *activation) runRootBranch(fn func(*Context) outcome) (o outcome) {
	root := &Context{activation: a, branchState: branchState{cancelGuard: newCancelGuard(a.clean.beganClean, a.initial.InheritedCancel)}}
	var wg sync.WaitGroup
	var returned bool
	wg.Go(func() {
		wait.GrowStack()
		returned = root.runBranch(func() { o = fn(root) })
	})
	wg.Wait()
	o.returned = returned
	return o
}

// checkRegistrations returns a bug if this engine has not registered the run's workflow, or an action that may still need undoing. Such an
// engine must not call the workflow function, because its code does not know of that action's effect and could not undo it.
func (a *activation) checkRegistrations() error {
	if a.workflowsByName[a.initial.DefinitionID] == nil && !a.initial.IsUndoing() {
		return &bugError{fmt.Sprintf("workflow %q is not registered in this engine", a.initial.DefinitionID), true}
	}
	for _, action := range a.actions() {
		if (action.State == runformat.ActionOpen || action.State == runformat.ActionUndoing) && a.actionsByName[action.Action] == nil {
			const format = "action %q of step %q is not registered in this engine; if it was renamed, register it under both names"
			return &bugError{fmt.Sprintf(format, action.Action, action.Step), true}
		}
	}
	return nil
}
