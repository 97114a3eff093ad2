package flow

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// Keep marks a point of no return: the actions that the branch has completed so far are never undone. They include the actions of a
// Parallel, ForEach or Map that has returned to the branch. Inside such a call, Keep covers only its own branch or item, and not the
// caller's earlier actions. Keep itself is never cancelled, but later calls can be.
//
// Call Keep before ContinueAsNew. An open action otherwise blocks the run until a deploy adds Keep. Alternatively, Engine.Cancel or the
// run's timeout undoes the action, and the run ends CANCELLED.
//
// Keep takes effect when its checkpoint is stored. If the process crashes just before that, the actions stay open until a replay reaches
// Keep.
//
// Keep costs one write and one read.
func Keep(c *Context) {
	c.beginCall()
	defer c.endCall()
	a := c.activation
	steps := slices.DeleteFunc(c.passedActions, a.history.IsKept)
	if c.passedActions = nil; len(steps) == 0 {
		return
	}
	// Name the checkpoint after the last step. No stored Keep has that name, because steps holds only steps that are not kept yet.
	names, _ := json.Marshal(steps) // strings always encode
	cp := &checkpoint{Name: runformat.KeepKind.Call(steps[len(steps)-1]), Kind: runlog.KindKeep, Data: payload{JSON: string(names)}}
	cp.KeptSteps = steps
	if a.dryRuns.isActive() {
		a.recordNewCheckpoint(cp)
		return
	}
	c.storeForNextLeaseHolder(cp)
	a.reportKeep(cp)
}

// reportKeep lets Options.Interceptor trace a Keep that is already stored. If the interceptor wrapped the insert instead, its failure could
// prevent the Keep, and the run could refund an order that has shipped.
func (a *activation) reportKeep(cp *checkpoint) {
	if a.opts.Interceptor == nil {
		return
	}
	info := a.newStepInfo(cp.Name, 1)
	info.Kept = slices.Clone(cp.KeptSteps)
	_ = runner.CallHandler(a.log, a.initial.ID+": "+cp.Name, func() error {
		return a.opts.Interceptor(a.ctx, info, func(context.Context) error { return nil })
	})
}
