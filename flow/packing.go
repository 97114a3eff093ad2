package flow

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// A snapshot holds a payload's JSON text in a JSON string, where escapes can double its size. A packed payload holds the
// text in base64, which adds only a third. Earlier releases would pass a packed payload to Config.Codec, so a run is
// packed only when it is too large otherwise.

// isSmallerWhenPacked reports whether p is smaller in a snapshot when packed.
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

// packPayloads packs the input and the result, where that saves space.
func (r *run) packPayloads() (changed bool) {
	for _, p := range []*payload{&r.Input, &r.Result} {
		if isSmallerWhenPacked(*p) {
			*p, changed = payload{Binary: []byte(p.JSON), IsJSON: true}, true
		}
	}
	return changed
}

// commitShrinkingIfTooLarge commits r. If r is too large, it packs r, and then drops the unread signals of a DONE run, which
// nothing can read any more. The largest input and result always fit after that.
func (a *activation) commitShrinkingIfTooLarge(ctx context.Context, r *run, ch mongostore.Changes) error {
	_, err := a.runs.Commit(ctx, r, ch)
	if errors.Is(err, mongostore.ErrTooLarge) && r.packPayloads() {
		_, err = a.runs.Commit(ctx, r, ch)
	}
	if unread := len(r.Signals); errors.Is(err, mongostore.ErrTooLarge) && r.Status == runformat.Done && unread > 0 {
		r.Signals = nil
		if _, err = a.runs.Commit(ctx, r, ch); err == nil {
			a.log.Warn("flow: dropped the unread signals of a finished run to store its result", "run", r.ID, "signals", unread)
		}
	}
	return err
}

const (
	// maxUnpackedSnapshotBytes leaves space in the document for the signal keys, the labels and a lease.
	maxUnpackedSnapshotBytes = 14 << 20
	// minInputBytesForPacking is the input size below which packIfNearlyFull skips the cost of encoding a run to measure it.
	minInputBytesForPacking = 1 << 20
)

// packIfNearlyFull packs r in advance if it is close to the size limit. It is for commits that cannot be repeated after
// ErrTooLarge, because that error aborts a caller's transaction.
func (r *run) packIfNearlyFull() {
	if len(r.Input.JSON) < minInputBytesForPacking || !isSmallerWhenPacked(r.Input) {
		return
	}
	var snapshot bytes.Buffer
	encoder := json.NewEncoder(&snapshot)
	encoder.SetEscapeHTML(false)
	if encoder.Encode(r) == nil && snapshot.Len() > maxUnpackedSnapshotBytes {
		r.packPayloads()
	}
}
