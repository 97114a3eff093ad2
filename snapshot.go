package mongostore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/jsonmerge"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Codec encodes and decodes snapshots and events. Marshal receives the value passed to Commit or set in Emit.Event. The
// Header is also stored outside the snapshot, so a codec may omit it. A Codec must be safe for concurrent use.
//
// Equal values should encode to equal bytes. Otherwise the store cannot recognize a Commit that you repeat after
// ErrUnknownOutcome, and returns a *ConflictError with Own set if the first call was applied.
//
// The default JSON codec rejects a value that would lose data; see docs/values.md. With it, a commit also keeps stored
// fields that your Go type lacks, so that an old release of your program does not erase the fields of a new one; see
// docs/store/snapshots.md. With any other Codec, a commit stores exactly the codec's output.
type Codec interface {
	Marshal(v any) ([]byte, error)
	Unmarshal(data []byte, v any) error
}

// jsonCodec is the default Codec. A merge uses it to compare values; encodeWithCodec also checks the values that are stored.
type jsonCodec struct{}

func (jsonCodec) Marshal(v any) ([]byte, error)      { return codec.EncodeJSONUnchecked(v) }
func (jsonCodec) Unmarshal(data []byte, v any) error { return codec.DecodeJSON(data, v) }

// encodeWithCodec encodes a snapshot or an event. field names v in validation errors. For readAs, see codec.EncodeJSON.
func (s *Store) encodeWithCodec(field string, v any, readAs reflect.Type) ([]byte, error) {
	if s.usesJSON {
		data, err := codec.EncodeJSON(v, readAs)
		return data, toValidationError(field, err)
	}
	data, err := s.cfg.Codec.Marshal(v)
	if err != nil {
		return nil, &ValidationError{Field: field, Reason: "cannot be encoded: " + err.Error(), cause: err}
	}
	return bytes.Clone(data), nil // the codec may reuse its buffer, and the commit may be resent later
}

// toValidationError converts a *codec.EncodeError about the value that field names. err may be nil.
func toValidationError(field string, err error) error {
	if encodeErr, ok := errors.AsType[*codec.EncodeError](err); ok {
		return &ValidationError{Field: field + encodeErr.Path, Reason: encodeErr.Reason, cause: encodeErr.Cause}
	}
	return err
}

// encodeSnapshot encodes exe with the version that it will have after the commit.
func (s *Store) encodeSnapshot(h *Header, exe Execution) ([]byte, error) {
	h.Version++
	defer func() { h.Version-- }() // deferred in case the codec panics
	data, err := s.encodeWithCodec("Execution", exe, reflect.TypeOf(exe).Elem())
	if err == nil && s.usesJSON && !isJSONObjectOrHasUnmarshaler(exe, data) {
		return nil, invalidFieldError("Execution", fmt.Sprintf("has type %T, whose JSON is not an object; add an UnmarshalJSON method", exe))
	}
	return data, err
}

// markSnapshotIntegers records which big numbers are integers; see codec.MarkIntegers. It skips that work if neither exe nor the earlier
// writer can have had a number in an interface.
func markSnapshotIntegers(data []byte, h *Header, exe Execution) []byte {
	var stored []byte
	if cached := h.cachedSnapshot(); cached != nil {
		stored = cached.text
	}
	if !codec.HoldsInterface(reflect.TypeOf(exe)) && len(codec.WithoutMarks(stored)) == len(stored) {
		return data
	}
	return codec.MarkMergedIntegers(data, exe, stored)
}

// keepUnknownJSONMembers stops an older release of a program from erasing JSON fields that a newer release
// stored. Stored fields that the caller's struct lacks are copied into the commit. So are the stored labels
// (key-value pairs that List filters by; see Labeled) that match such a field's name or value.
func (s *Store) keepUnknownJSONMembers(ctx context.Context, c *document.Contents, h *Header, exe Execution) error {
	if h.cachedSnapshot() == nil && h.Version > 0 {
		if err := s.loadDocumentCache(ctx, h); err != nil {
			return wrapDriverError("commit", h.ID, err)
		}
	}
	stored := h.cachedSnapshot()
	if stored == nil {
		return nil
	}
	own := c.Data
	c.Data = jsonmerge.Merge(codec.ToCurrentForm(codec.WithoutMarks(stored.text), reflect.TypeOf(exe)), own, jsonMergeTypeOf(exe))
	if !bytes.Equal(c.Data, own) {
		keepSearchLabelsOfNewerRelease(c, h, exe, own)
	}
	return nil
}

func jsonMergeTypeOf(exe Execution) jsonmerge.Type {
	t := reflect.TypeOf(exe)
	isCustom := codec.HasJSONMarshaler(t) || codec.HasJSONUnmarshaler(t)
	return jsonmerge.Type{Struct: t.Elem(), Codec: jsonCodec{}, CustomJSON: isCustom, ScalarKeys: headerJSONKeys}
}

// decodeSnapshot decodes data into the zeroed exe. A snapshot stored as text is always decoded as JSON,
// regardless of Config.Codec.
func (s *Store) decodeSnapshot(data []byte, isJSONText bool, exe Execution) error {
	if isJSONText {
		return decodeJSONSnapshot(data, exe)
	}
	return s.cfg.Codec.Unmarshal(data, exe)
}

// snapshotText is the JSON of a stored snapshot. Header points to it because a []byte field would prevent
// comparing Headers with ==, and would be printed. Copies of a Header share the text, so never modify it.
type snapshotText struct{ text []byte }

// cachedSnapshot returns the JSON that is stored for the header's ID and version, or nil if it is not cached.
// Even version 0 can have stored JSON, if another program wrote the document.
func (h *Header) cachedSnapshot() *snapshotText {
	if h.cache.Version != h.Version || h.cache.executionID != h.ID {
		return nil
	}
	return h.cache.storedSnapshotJSON
}

// loadDocumentCache reads the stored document and caches it in the header, as Load would have done. Commit
// needs the stored JSON to preserve fields that the caller's struct lacks. A retried commit reuses the cache,
// and so writes the same snapshot. A document that is missing, damaged or at another version is not cached;
// the commit fails later with the proper error.
func (s *Store) loadDocumentCache(ctx context.Context, h *Header) error {
	doc, err := s.readExecutionFields(ctx, s.durableReader, "commit", h.ID, document.LoadFields(""))
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	r := document.Read(h.ID, doc)
	version := r.Version()
	data, _ := r.Snapshot()
	k := r.KnownState(version)
	if r.Damage != nil || version != h.Version || s.usesJSON && !json.Valid(data) {
		return nil
	}
	h.cache = documentCache{KnownState: k, executionID: h.ID, unknownOutcomeCommits: h.cache.unknownOutcomeCommits}
	if s.usesJSON {
		h.cache.storedSnapshotJSON = &snapshotText{data}
	}
	return nil
}

var headerJSONKeys = func() (keys []string) {
	for i := range headerType.NumField() {
		if f := headerType.Field(i); f.IsExported() {
			keys = append(keys, codec.JSONKey(f))
		}
	}
	return keys
}()

func decodeJSONSnapshot(text []byte, exe Execution) error {
	if !isJSONObjectOrHasUnmarshaler(exe, text) {
		return errNotJSONObject
	}
	return jsonCodec{}.Unmarshal(text, exe)
}

var errNotJSONObject = errors.New("is not a JSON object")

// isJSONObjectOrHasUnmarshaler reports whether text is a JSON object, or the execution's type has its own
// UnmarshalJSON. Callers reject all other text, because JSON null would silently decode to a zero value.
func isJSONObjectOrHasUnmarshaler(exe Execution, text []byte) bool {
	return bytes.HasPrefix(codec.WithoutMarks(text), []byte{'{'}) || codec.HasJSONUnmarshaler(reflect.TypeOf(exe))
}

// newDecodeError returns the error for a stored field that cannot be decoded into v. If the field is valid
// JSON or BSON, the message names v's type, because that type is then the likely cause.
func newDecodeError(id, field string, v any, wellFormed bool, err error) *DamagedError {
	e := &DamagedError{ExecutionID: id, Field: field, Reason: "cannot be decoded: " + err.Error(), cause: err}
	if errors.Is(err, errNotJSONObject) {
		e.Reason = err.Error()
	} else if wellFormed || errors.As(err, new(*json.UnmarshalTypeError)) {
		e.Reason = fmt.Sprintf("cannot be decoded into %T: %s", v, describeTypeMismatch(err))
		e.typeMismatch = true
	}
	return e
}

func (e *DamagedError) withSeqInReason(seq int64) *DamagedError {
	e.Reason = "seq " + strconv.FormatInt(seq, 10) + ": " + e.Reason
	return e
}

func describeTypeMismatch(err error) string {
	var typeErr *json.UnmarshalTypeError
	if !errors.As(err, &typeErr) {
		return err.Error()
	}
	mismatch := fmt.Sprintf("%s is %s in JSON, but %s in Go", cmp.Or(typeErr.Field, "the value"), typeErr.Value, typeErr.Type)
	if cause := errors.Unwrap(typeErr); cause != nil { // Go 1.27 uses this error type for more causes, such as invalid base64
		return mismatch + ": " + cause.Error()
	}
	return mismatch
}
