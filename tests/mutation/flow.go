package mutation

// flowEdits are bugs that would repeat or lose an effect of a workflow.
var flowEdits = []Edit{
	{
		Rule: "flow: a checkpoint that does not decode is returned as an error", File: "flow/context.go",
		Old: `return mustDecode[T](c, "the checkpoint "+cp.name, cp.data), nil`,
		New: "return decodeAs[T](c.activation.Engine, cp.data)",
	},
	{
		Rule: "flow: a suspension is returned as an error", File: "flow/wait.go",
		Old: "default:\n\t\tc.stop()",
		New: "default:\n\t\treturn &checkpoint{kind: kindError, message: \"suspended\"}",
	},
	{
		Rule: "flow: a database error is returned to the function", File: "flow/context.go",
		Old: "c.activation.id, cp)",
		New: "c.activation.id, cp); if err != nil { return &checkpoint{kind: kindError, message: err.Error()} }",
	},
	{
		Rule: "flow: Transaction inserts its checkpoint outside the transaction", File: "flow/transaction.go",
		Old: "_, insertErr = a.checkpoints.coll.InsertOne(ctx, cp.marshal(a.id))",
		New: "_ = ctx",
	},
	{
		Rule: "flow: Transaction inserts its checkpoint outside the transaction", File: "flow/transaction.go",
		Old: "t.result, t.isCommitted = cp, true",
		New: "t.result = cp",
	},
	{
		Rule: "flow: a step that a crashed process may have begun is cancelled", File: "flow/context.go",
		Old: "c.mayCancelStep = false",
		New: "c.mayCancelStep = true",
	},
	{
		Rule: "flow: Resume reopens a run after its compensation", File: "flow/context.go",
		Old: "c.lastFailures = nil",
		New: "",
	},
	{
		Rule: "flow: Delete removes the checkpoints before their run", File: "flow/control.go",
		Old: "if err := e.runs.Delete(",
		New: "if err := e.checkpoints.delete(ctx, r.generationID()); err != nil { return err }; if err := e.runs.Delete(",
	},
	{
		Rule: "flow: retention removes the checkpoints before their run", File: "flow/retention.go",
		Old: "if _, err := e.runs.Purge(",
		New: "_ = e.deleteOrphanedCheckpoints(ctx, now, cutoff); if _, err := e.runs.Purge(",
	},
	{
		Rule: "flow: retention removes the checkpoints before their run", File: "internal/document/delete.go",
		Old: `Filter: AnyID(ids), Fields: op("member"`,
		New: `Filter: append(AnyID(ids), e("finished_at", nil)), Fields: op("member"`,
	},
	{
		Rule: "flow: the loser of a duplicate insert keeps its own result", File: "flow/checkpoint_store.go",
		Old: "return parseCheckpoint(g, stored)",
		New: "return cp, nil",
	},
}
