package flow

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// These constants cap encoded values, so that a checkpoint, or a run with its input, result and unread signals, fits a document of 16 MiB.
const (
	maxInputOrResultBytes = 4 << 20
	maxStepResultBytes    = 15 << 20
	maxUnreadSignalBytes  = 1 << 20
	maxStateOrReplyBytes  = 64 << 10
	maxUnreadSignals      = 1000
)

// encode encodes v with Config.Codec. readAs is the type into which the engine will decode it, or nil if the receiver chooses the type. An
// error matches ErrInvalid, and its Field begins with the argument field, such as "result".
func (e *Engine) encode(field string, v any, readAs reflect.Type, maxBytes int) (_ payload, err error) {
	defer func() {
		if p := recover(); p != nil { // a step that panics is retried, so a panic in the codec would repeat a successful step forever
			err = invalid(field, fmt.Sprintf("cannot be encoded: panic: %v", p))
		}
	}()
	if raw, ok := v.(json.RawMessage); ok && raw == nil { // encoding/json also treats a nil RawMessage as null
		v = json.RawMessage("null")
	} else if ok {
		v = json.RawMessage(codec.WithoutMarks(raw))
	}
	data, isJSON, err := e.userStore.Encode(field, v, readAs)
	p := payload{Binary: data}
	if isJSON {
		p = payload{JSON: string(data)}
	} else if data == nil {
		p.Binary = []byte{}
	}
	switch {
	case err != nil:
		return payload{}, err
	case p.Size() > maxBytes:
		reason := fmt.Sprintf("has %d bytes when encoded; the limit is %d", p.Size(), maxBytes)
		return payload{}, fmt.Errorf("%w (%w)", invalid(field, reason), mongostore.ErrTooLarge)
	}
	return p, nil
}

// encodeAs is like encode, but also rejects a value that cannot be decoded into a T again.
func encodeAs[T any](e *Engine, field string, v any, maxBytes int) (_ payload, err error) {
	p, err := e.encode(field, v, reflect.TypeFor[T](), maxBytes)
	if err != nil {
		return payload{}, err
	}
	defer func() {
		if cause := recover(); cause != nil { // a step that panics is retried, so a panic in the codec would repeat a successful step forever
			err = invalid(field, fmt.Sprintf("cannot be decoded: panic: %v", cause))
		}
	}()
	decoded, err := decodeAs[T](e, p)
	if err != nil {
		return payload{}, invalid(field, err.Error())
	}
	if p.JSON == "" && codec.HoldsInterface(reflect.TypeFor[T]()) {
		if err := rejectRoundedIntegers(field, v, func() any { return decoded }); err != nil {
			return payload{}, err
		}
	}
	return p, nil
}

func encodeInput[In any](e *Engine, in any) (payload, error) {
	return encodeAs[In](e, "in", in, maxInputOrResultBytes)
}

// encodeUntyped encodes a value, such as a signal, whose receiver chooses the type. To check a custom codec for rounded integers, it
// decodes into v's own type, if that is possible.
func (e *Engine) encodeUntyped(field string, v any, maxBytes int) (payload, error) {
	p, err := e.encode(field, v, nil, maxBytes)
	if err != nil || p.JSON != "" || v == nil || !codec.HoldsInterface(reflect.TypeOf(v)) {
		return p, err
	}
	return p, rejectRoundedIntegers(field, v, func() any {
		defer func() { _ = recover() }() // ignore a panic in the decoder, because a type that is only sent need not be decodable
		decoded := reflect.New(reflect.TypeOf(v)).Interface()
		if e.decode(p, decoded) != nil {
			return nil
		}
		return decoded
	})
}

// rejectRoundedIntegers returns an error if a custom codec rounds an integer in v. The default codec makes that check itself.
func rejectRoundedIntegers(field string, v any, decode func() any) error {
	if rounded, ok := errors.AsType[*codec.EncodeError](codec.CheckIntegersAreKept(v, nil, decode)); ok {
		return invalid(field+rounded.Path, rounded.Reason)
	}
	return nil
}

func (e *Engine) decode(p payload, v any) error {
	switch {
	case p.JSON != "":
		return e.userStore.Decode([]byte(p.JSON), true, v)
	case p.Binary != nil:
		return e.userStore.Decode(append([]byte{}, p.Binary...), p.IsJSON, v) // a Codec may keep or modify the bytes
	}
	return errors.New("no value is stored")
}

// decodeStored is like decode, but its error is a DamagedError that names the run and the given field.
func (e *Engine) decodeStored(id, field string, p payload, v any) error {
	if err := e.decode(p, v); err != nil {
		return &mongostore.DamagedError{ExecutionID: id, Field: field, Reason: "cannot be decoded: " + err.Error()}
	}
	return nil
}

func decodeAs[T any](e *Engine, p payload) (v T, err error) {
	if err := e.decode(p, &v); err != nil {
		return *new(T), fmt.Errorf("cannot be decoded into %v: %w", reflect.TypeFor[T](), err)
	}
	return v, nil
}

// To pack a payload is to store its JSON text as base64, which adds a third to its size. Normally the text is stored in a JSON string,
// where escapes can double the size. Operators cannot read a packed payload in the database, so payloads are packed only if their run would
// otherwise be too large.

// isSmallerWhenPacked reports whether p's JSON text takes less space as base64 than as an escaped JSON string.
func isSmallerWhenPacked(p payload) bool {
	escaped := len(p.JSON)
	for _, char := range []string{`"`, `\`, "\t", "\r", "\n"} {
		escaped += strings.Count(p.JSON, char)
	}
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
			*p = payload{Binary: []byte(p.JSON), IsJSON: true}
			changed = true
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
	unread := len(r.Signals)
	requests := len(r.Requests)
	if errors.Is(err, mongostore.ErrTooLarge) && r.Status == runformat.Done && unread > 0 {
		r.Signals = nil
		_, err = a.runs.Commit(ctx, r, ch)
	}
	if errors.Is(err, mongostore.ErrTooLarge) && requests > 0 { // evict all replies, or they could keep the run from continuing
		r.Requests = r.UnansweredRequests()
		_, err = a.runs.Commit(ctx, r, ch)
	}
	droppedSignals := unread - len(r.Signals)
	droppedReplies := requests - len(r.Requests)
	if err == nil && droppedSignals+droppedReplies > 0 {
		a.log.Warn("flow: dropped the unread signals or the replies of a full run",
			"run", r.ID, "signals", droppedSignals, "replies", droppedReplies)
	}
	return err
}

const (
	// maxUnpackedSnapshotBytes is the encoded size of a run above which packIfNearlyFull packs it. It leaves 2 MiB of the document for signal
	// keys, labels and a lease.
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
	if snapshot, _ := codec.EncodeJSONUnchecked(r); len(snapshot) > maxUnpackedSnapshotBytes {
		r.packPayloads()
	}
}

// isSameInput reports whether passed repeats stored, as codec.ChangesStoredValue defines it. It also reports true if either does not decode
// into a T, because no difference is known then.
func isSameInput[T any](e *Engine, stored, passed payload) (isSame bool) {
	if stored.JSON == passed.JSON && bytes.Equal(stored.Binary, passed.Binary) {
		return true
	}
	defer func() {
		if recover() != nil { // a codec or a method of T may panic on an older value
			isSame = true
		}
	}()
	before, storedErr := decodeAs[T](e, stored)
	after, passedErr := decodeAs[T](e, passed)
	if storedErr != nil || passedErr != nil || reflect.DeepEqual(before, after) {
		return true
	}
	return !codec.ChangesStoredValue(e.toGenericJSON(stored), e.encodeAsJSON(before), e.encodeAsJSON(after), reflect.TypeFor[T]())
}

// encodeAsJSON returns v as JSON, with the members that Config.Codec would store if those can be known. It returns nil after an error.
func (e *Engine) encodeAsJSON(v any) []byte {
	p, _ := e.encode("value", v, nil, math.MaxInt) // after an error, p does not decode
	text := e.toGenericJSON(p)
	if text != nil {
		return text
	}
	text, err := codec.EncodeJSONUnchecked(v)
	if err != nil {
		return nil
	}
	return text
}

// toGenericJSON converts the output of Config.Codec to JSON. It returns nil if the codec cannot decode into an interface.
func (e *Engine) toGenericJSON(p payload) (text []byte) {
	defer func() { _ = recover() }() // a codec that supports only certain types may panic on an interface
	var raw json.RawMessage
	if e.decode(p, &raw) == nil && json.Valid(raw) { // a codec that wraps JSON would round big integers in an interface
		return raw
	}
	var generic any
	if e.decode(p, &generic) == nil {
		text, _ = json.Marshal(generic)
	}
	return text
}
