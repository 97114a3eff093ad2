package flow

import (
	"cmp"
	"context"
	"reflect"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// SetState publishes v as the run's state, for Engine.State. It encodes v at once, and writes nothing. Once the function returns, or
// reaches a step or wait without a checkpoint, the run's next commit stores the state. A run that keeps executing commits it within half a
// second. ContinueAsNew keeps the state, and a rerun clears it.
//
// The run is blocked if v cannot be encoded in 64 KiB, or if a branch of Parallel, ForEach or Map calls SetState.
//
// A state that is read after a reply of Answer is at least as new as that reply, except during a failover. See
// docs/flow-reference.md#replies-and-state.
func (c *Context) SetState(v any) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	if len(c.path) > 0 {
		c.stopIf(bugf("SetState was called in a branch; call it before or after Parallel, ForEach or Map"))
	}
	a := c.activation
	state, err := a.encodeUntyped(c.RunID(), "state", v, maxStateOrReplyBytes)
	c.blockIfInvalid("SetState", err)
	a.locked(func() { a.publisher.draft.state, a.publisher.draft.isStateOlder = &state, false })
}

// State decodes the run's latest value of Context.SetState into v, and returns the run's status, such as "WAITING". It leaves v unchanged
// if the run has no state yet. v may be nil. State needs no registered workflow, and also reads a finished run. It reads as
// mongostore.Store.Load does, but outside any transaction in ctx.
//
// Returns ErrNotFound if the run does not exist, and ErrDamaged if the state does not decode into v.
// Returns ErrInvalid if id is invalid or v is not a pointer.
func (e *Engine) State(ctx context.Context, id string, v any) (status string, err error) {
	if err := cmp.Or(validateName("id", id), validateTarget("v", v)); err != nil {
		return "", err
	}
	r := new(run)
	if err := e.runs.Load(mongox.WithoutSession(ctx), id, r); err != nil || r.Published == nil || v == nil {
		return r.Status, err
	}
	return r.Status, e.decodeStored(id, "state", *r.Published, v)
}

func validateTarget(field string, v any) error {
	if target := reflect.ValueOf(v); v != nil && (target.Kind() != reflect.Pointer || target.IsNil()) {
		return invalid(field, "must point to a value")
	}
	return nil
}
