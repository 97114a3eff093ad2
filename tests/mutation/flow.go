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
		Rule: "flow: a missed call does not block the run", File: "flow/missed_calls.go",
		Old: "if len(missed) == 0 {",
		New: "if true {",
	},
	{
		Rule: "flow: a wait that is not pending is no stored call", File: "flow/stored_calls.go",
		Old: "hasState && isWaitName(name)",
		New: "hasState && call.Pending && isWaitName(name)",
	},
	{
		Rule: "flow: an input may lose a member", File: "flow/stored_values.go",
		Old: "if a.check.reached == nil {",
		New: "if false {",
	},
	{
		Rule: "flow: an undo gets an input that has lost a member", File: "flow/stored_values.go",
		Old: "if !a.history.HasActions() || ",
		New: "if a.initial.IsUndoing() || ",
	},
	{
		Rule: "flow: a signal overtakes an earlier Cancel", File: "flow/signal_hold.go",
		Old: "s.Number < cause.FirstLaterSignal",
		New: "s.Number <= cause.FirstLaterSignal",
	},
	{
		Rule: "flow: a signal overtakes an earlier timeout", File: "flow/cancel.go",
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
		Rule: "flow: a call does not wait for the held checkpoint", File: "flow/context.go",
		Old: "c.beginCallWhileHolding()\n\tc.storeHeldCheckpoint()",
		New: "c.beginCallWhileHolding()",
	},
	{
		Rule: "flow: an action does not wait for the held checkpoint", File: "flow/held.go",
		Old: "c.flushPipeline()",
		New: "",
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
		Rule: "flow: a signal may lose a member that the run has read", File: "flow/stored_values.go",
		Old: "lostMemberBug(a, cp.Read, v",
		New: "lostMemberBug(a, payload{}, v",
	},
	{
		Rule: "flow: a wait ends although an unread signal holds it", File: "flow/wait.go",
		Old: "case held != nil:\n\t\treturn nil, true",
		New: "case held != nil && !isCancelled && !isOver:\n\t\treturn nil, true",
	},
	{
		Rule: "flow: a branch is cancelled although a stored call lies ahead", File: "flow/cancel.go",
		Old: "c.blockIfCallIsAhead()",
		New: "",
	},
	{
		Rule: "flow: a run ends before a step that a rewind has kept", File: "flow/activation.go",
		Old: "a.blockIfExceptionIsUnreached(a.execute())",
		New: "a.execute()",
	},
	{
		Rule: "flow: an action that has begun may get another input", File: "flow/action.go",
		Old: "c.stopIf(changedInputBug(a, record, in))",
		New: "",
	},
	{
		Rule: "flow: a wait passes a signal that it cannot read", File: "flow/signal_hold.go",
		Old: "if held == nil && !r.IsRequest(s) {",
		New: "if false {",
	},
	{
		Rule: "flow: a signal with a renamed field is read as zero", File: "flow/signal_reader.go",
		Old: "if err != nil || takesAnyPayload[T]() {",
		New: "if true {",
	},
	{
		Rule: "flow: an unexpected signal holds no wait", File: "flow/wait.go",
		Old: "held = a.signals.findUnexpected(r, isLate, isCancelled)",
		New: "",
	},
	{
		Rule: "flow: an item gets the result of another item", File: "flow/items.go",
		Old: "if hash != it.hash && ",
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
		Rule: "flow: a wait takes a signal that does not decode", File: "flow/signal_hold.go",
		Old: "err := w.reader.check(a, s.Payload)",
		New: "var err error",
	},
	{
		Rule: "flow: a late signal wins", File: "flow/signal_hold.go",
		Old: "if isLate(s.At) ||",
		New: "if false ||",
	},
}
