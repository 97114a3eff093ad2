package flow

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// To pack a payload is to store its JSON text as base64, which adds a third to its size. Normally the text is stored in a JSON string,
// where escapes can double the size. Earlier releases would mistake a packed payload for the output of Config.Codec, so payloads are packed
// only if their run would otherwise be too large.

// isSmallerWhenPacked reports whether p's JSON text takes less space as base64 than as an escaped JSON string.
func isSmallerWhenPacked(p payload) bool {
	escaped := len(p.JSON)
	for _, char := range []string{`"`, `\`, "\t", "\r", "\n"} {
		escaped += strings.Count(p.JSON, char)
	}
	escaped += 3 * (strings.Count(p.JSON, "\u2028") + strings.Count(p.JSON, "\u2029"))
	return escaped > base64.StdEncoding.EncodedLen(len(p.JSON))+len(`,"is_json":true`)
}

func unpackPayload(p payload) payload {
	if p.IsJSON && p.JSON == "" {
		return payload{JSON: string(p.Binary)}
	}
	return p
}

// packPayloads switches the inputs and the result from an escaped JSON string to base64, where that saves space.
func (r *run) packPayloads() (changed bool) {
	for _, p := range []*payload{&r.Input, &r.FirstInput, &r.Result, &r.Undoing.Result} {
		if isSmallerWhenPacked(*p) {
			*p, changed = payload{Binary: []byte(p.JSON), IsJSON: true}, true
		}
	}
	return changed
}

// commitShrinkingIfTooLarge commits r. If r is too large, it retries with the input and the result in base64, which avoids JSON escapes. If
// a DONE run is still too large, it drops the unread signals, which nothing can read any more. Any allowed input and result then fit.
func (a *activation) commitShrinkingIfTooLarge(ctx context.Context, r *run, ch mongostore.Changes) error {
	_, err := a.runs.Commit(ctx, r, ch)
	if errors.Is(err, mongostore.ErrTooLarge) && r.packPayloads() {
		_, err = a.runs.Commit(ctx, r, ch)
	}
	unread, requests := len(r.Signals), len(r.Requests)
	if errors.Is(err, mongostore.ErrTooLarge) && r.Status == runformat.Done && unread > 0 {
		r.Signals = nil
		_, err = a.runs.Commit(ctx, r, ch)
	}
	if errors.Is(err, mongostore.ErrTooLarge) && requests > 0 { // evict all replies, or they could keep the run from continuing
		r.Requests = r.UnansweredRequests()
		_, err = a.runs.Commit(ctx, r, ch)
	}
	if unread, replies := unread-len(r.Signals), requests-len(r.Requests); err == nil && unread+replies > 0 {
		a.log.Warn("flow: dropped the unread signals or the replies of a full run", "run", r.ID, "signals", unread, "replies", replies)
	}
	return err
}

const (
	// maxUnpackedSnapshotBytes is the threshold of packIfNearlyFull. It leaves 2 MiB of the document for signal keys, labels and a lease.
	maxUnpackedSnapshotBytes = 14 << 20
	// minInputBytesForPacking is the input size below which packIfNearlyFull skips the cost of encoding a run to measure it.
	minInputBytesForPacking = 1 << 20
)

// packIfNearlyFull shrinks r with packPayloads if r is close to the document size limit. Use it before a commit that may be part of a
// caller's transaction. ErrTooLarge would abort that transaction, so it would be too late to shrink r after the error.
func (r *run) packIfNearlyFull() {
	if len(r.Input.JSON)+len(r.FirstInput.JSON) < minInputBytesForPacking ||
		!isSmallerWhenPacked(r.Input) && !isSmallerWhenPacked(r.FirstInput) {
		return
	}
	var snapshot bytes.Buffer
	encoder := json.NewEncoder(&snapshot)
	encoder.SetEscapeHTML(false)
	if encoder.Encode(r) == nil && snapshot.Len() > maxUnpackedSnapshotBytes {
		r.packPayloads()
	}
}
