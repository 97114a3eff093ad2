package flow

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// IdempotencyKey returns 32 hexadecimal digits that identify the step to which ctx belongs, or "" outside a step. The
// key is the same for all attempts, also after Resume. It differs between steps and runs, after ContinueAsNew, Rewind or a rerun,
// and when the ID of a deleted run is used again.
func IdempotencyKey(ctx context.Context) string {
	id, _ := ctx.Value(stepContextKey{}).(stepID)
	return id.key()
}

// IdempotencyKey returns the key under which the described period has made or will make a call. call is the Name of a Checkpoint, a Pending
// or an Attempt, such as "step charge", "action charge" or "undo charge". It may also name a step that the run has not reached yet.
//
// The result is empty if the call is no step, action or undo. After a Rewind by an earlier release that does not record keys, it is also
// empty for the period's finished steps.
func (d *Description) IdempotencyKey(call string) string {
	if key, isFinished := d.keysByCall[call]; isFinished {
		return key
	}
	return stepID{d.generation, call}.key()
}

type stepContextKey struct{}

type stepID struct {
	generationID
	call string
}

// key returns "" unless the call is a step, an action or an undo.
func (id stepID) key() string {
	call := runformat.ParseCall(id.call)
	switch call.Kind {
	case runformat.StepKind, runformat.ActionKind:
	case runformat.UndoKind:
		call.Name = id.call + "\x00" // no valid name has a NUL, so a step named "undo charge" has another key
	default:
		return ""
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%s", id.Generation.Hex(), id.Run, call.Name))
	return hex.EncodeToString(sum[:16])
}

// unknownKey is the EarlierKey of a checkpoint that a rewind has copied, if the step's original idempotency key was not recorded.
const unknownKey = "unknown"

// keyOfCheckpoint returns the key with which the call of cp was made, or "" if that is unknown. A checkpoint that a rewind has copied into
// g was made with the key of an earlier generation.
func keyOfCheckpoint(g generationID, cp *checkpoint, lacksKeys bool) string {
	switch {
	case lacksKeys, cp.EarlierKey == unknownKey:
		return ""
	case cp.EarlierKey != "":
		return cp.EarlierKey
	}
	return stepID{g, cp.Name}.key()
}
