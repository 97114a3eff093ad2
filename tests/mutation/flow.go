package mutation

// flowEdits are bugs that would repeat or lose an effect of a workflow.
var flowEdits = []Edit{
	{
		Rule: "flow: actions: an action begins without a read of the lease", File: "flow/action.go",
		Old: "c.stopIf(a.view.refreshUnlessReadSince(time.Now()))",
		New: "_ = time.Now",
	},
	{
		Rule: "flow: actions: the function is called again after an undo", File: "flow/activation.go",
		Old: "if a.initial.IsUndoing() {",
		New: "if false {",
	},
	{
		Rule: "flow: actions: Keep covers actions that the replay has not passed", File: "flow/action.go",
		Old: "slices.DeleteFunc(c.passedActions,",
		New: "slices.DeleteFunc(openSteps(a.actions()),",
	},
	{
		Rule: "flow: actions: Keep returns without a read of the lease", File: "flow/action.go",
		Old: "c.storeForNextLeaseHolder(cp)",
		New: "c.storeCheckpoint(c.stampCheckpoint(cp, a.now()))",
	},
	{
		Rule: "flow: a checkpoint that does not decode is returned as an error", File: "flow/context.go",
		Old: "v, err = decodeCheckpoint[T](c.activation, cp)",
		New: "if true { return decodeAs[T](c.activation.Engine, cp.Data) }",
	},
	{
		Rule: "flow: strict: a missed call does not block the run", File: "flow/strict.go",
		Old: "if len(missed) == 0 {",
		New: "if true {",
	},
	{
		Rule: "flow: strict: a wait that is not pending is no stored call", File: "flow/strict.go",
		Old: "hasState && isWaitName(name)",
		New: "hasState && call.Pending && isWaitName(name)",
	},
	{
		Rule: "flow: strict: an input may lose a member", File: "flow/strict.go",
		Old: "if a := c.activation; a.values != nil {",
		New: "if a := c.activation; false {",
	},
	{
		Rule: "flow: strict: an undo gets an input that has lost a member", File: "flow/strict.go",
		Old: "if a.values == nil || !a.history.HasActions() {",
		New: "if a.values == nil || a.initial.IsUndoing() {",
	},
	{
		Rule: "flow: strict: a signal overtakes an earlier Cancel", File: "flow/signal.go",
		Old: "s.Number < cause.FirstLaterSignal",
		New: "s.Number <= cause.FirstLaterSignal",
	},
	{
		Rule: "flow: strict: a signal overtakes an earlier timeout", File: "flow/cancel.go",
		Old: "cause.FirstLaterSignal = r.Signals[i].Number",
		New: "",
	},
	{
		Rule: "flow: a suspension is returned as an error", File: "flow/wait.go",
		Old: "if !c.park(parkedInWait, changed, until) {\n\t\t\tc.stop()",
		New: `if _, _ = changed, until; true { return &checkpoint{Kind: runlog.KindError, Message: "suspended"}`,
	},
	{
		Rule: "flow: a database error is returned to the function", File: "flow/context.go",
		Old: "c.activation.generationID(), cp)",
		New: "c.activation.generationID(), cp); if err != nil { return &checkpoint{Kind: runlog.KindError, Message: err.Error()} }",
	},
	{
		Rule: "flow: Transaction inserts its checkpoint outside the transaction", File: "flow/transaction.go",
		Old: "_, err = a.checkpoints.Coll.InsertOne(ctx, cp.Marshal(a.generationID()))",
		New: "_ = ctx",
	},
	{
		Rule: "flow: Transaction inserts its checkpoint outside the transaction", File: "flow/transaction.go",
		Old: "t.isTransactionCommitted = true",
		New: "",
	},
	{
		Rule: "flow: a step that a crashed process may have begun is cancelled", File: "flow/cancel_guard.go",
		Old: "g.mayCancelStep = g.beganClean",
		New: "g.mayCancelStep = true",
	},
	{
		Rule: "flow: Resume reopens a run after its compensation", File: "flow/context.go",
		Old: "c.resumableFailures = nil",
		New: "",
	},
	{
		Rule: "flow: Delete removes the checkpoints before their run", File: "flow/control.go",
		Old: "if err := e.runs.Delete(",
		New: "if err := e.orphanCleaner.Delete(ctx, r.generationID()); err != nil { return err }; if err := e.runs.Delete(",
	},
	{
		Rule: "flow: retention removes the checkpoints before their run", File: "flow/maintain.go",
		Old: "if _, err := e.runs.Purge(",
		New: "_ = e.orphanScanner.Scan(ctx, now, cutoff); if _, err := e.runs.Purge(",
	},
	{
		Rule: "flow: retention removes the checkpoints before their run", File: "internal/storage/document/delete.go",
		Old: `Filter: AnyID(ids), Fields: op("member"`,
		New: `Filter: append(AnyID(ids), e("finished_at", nil)), Fields: op("member"`,
	},
	{
		Rule: "flow: the loser of a duplicate insert keeps its own result", File: "internal/runs/runlog/checkpoint_store.go",
		Old: "return parseCheckpoint(g, stored)",
		New: "return cp, nil",
	},
	{
		Rule: "flow: a step begins before the queued checkpoints are stored", File: "flow/pipeline.go",
		Old: "c.flushPipeline()\n\t\tc.checkLeaseOncePerMapItem()\n",
		New: "c.checkLeaseOncePerMapItem()\n",
	},
	{
		Rule: "flow: a pipelined step that a crashed process may have begun is cancelled", File: "flow/cancel_guard.go",
		Old: "= g.mayCancelStep && !g.mayTrailCrashedProcess",
		New: "= g.mayCancelStep || false",
	},
	{
		Rule: "flow: a pass admits its choice although the limit's commit has failed", File: "internal/runs/limits/pass.go",
		Old: "<-decided; return err == nil",
		New: "<-decided; return true",
	},
	{
		Rule: "flow: a slot stays taken after its ticket is gone", File: "internal/runs/limits/holders.go",
		Old: "return !exists || ",
		New: "return !exists && r.version == 0 || ",
	},
	{
		Rule: "flow: a terminated run frees its slot while its step runs", File: "internal/runs/limits/holders.go",
		Old: "TicketWaiting || !r.isLeased)",
		New: "TicketWaiting || true)",
	},
	{
		Rule: "flow: Delete frees the slot of a running step", File: "flow/control.go",
		Old: "if keepsSlots {",
		New: "if false && keepsSlots {",
	},
	{
		Rule: "flow: strict: a signal may lose a member that the run has read", File: "flow/strict.go",
		Old: "lostMemberBug(a, cp.Read, v",
		New: "lostMemberBug(a, payload{}, v",
	},
	{
		Rule: "flow: strict: a guarded wait times out past an unread signal", File: "flow/wait.go",
		Old: "if cp != nil && !w.isSleep() && ",
		New: "if false && ",
	},

	// Each of these reverts the fix of a real fault.
	{
		Rule: "flow: Transaction does not check its run", File: "flow/transaction.go",
		Old: "if err == nil && state.HasChanged {",
		New: "if false && state.HasChanged {",
	},
	{
		Rule: "flow: an activation does not recheck its run after reading the checkpoints", File: "flow/activation.go",
		Old: "; !isNew {",
		New: "; false && !isNew {",
	},
	{
		Rule: "flow: a cancelled run executes its first step", File: "flow/cancel_guard.go",
		Old: "mayCancelStep: beganClean || ",
		New: "mayCancelStep: ",
	},
	{
		Rule: "flow: a call that a deploy has added is cancelled before a stored result", File: "flow/cancel.go",
		Old: " && !c.activation.dryRuns.precedesCheckpoint(c, name)",
		New: "",
	},
	{
		Rule: "flow: a resumed parent misses the result of a child", File: "flow/child.go",
		Old: " && len(parent.failedCalls()) == 0",
		New: "",
	},
	{
		Rule: "flow: a resumed parent misses the result of a child", File: "flow/child.go",
		Old: "if a.initial.WasResumed() {",
		New: "if false {",
	},
	{
		Rule: "flow: Resume refuses a parent whose child has failed", File: "flow/resume.go",
		Old: "r.Failure = runformat.Failure{Calls: calls, Outcome: r.Outcome}",
		New: "",
	},
	{
		Rule: "flow: a shutdown discards a permanent error", File: "flow/step.go",
		Old: " && mayStemFromShutdown(err):",
		New: ":",
	},
	{
		Rule: "flow: a signal that does not decode blocks its run", File: "flow/signal.go",
		Old: "err := w.reader.check(a, s.Payload, isGuarded)",
		New: "var err error; _ = isGuarded",
	},
	{
		Rule: "flow: a late signal wins", File: "flow/signal.go",
		Old: "if isLate(s.At) ||",
		New: "if false ||",
	},
}
