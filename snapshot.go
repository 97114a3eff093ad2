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
	"strings"
	"sync"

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
// With the default JSON codec, a commit keeps stored fields that your Go type lacks, so that an old release of your
// program does not erase the fields of a new one. With any other Codec, a commit stores exactly the codec's output. See
// docs/snapshots.md.
type Codec interface {
	Marshal(v any) ([]byte, error)
	Unmarshal(data []byte, v any) error
}

// jsonCodec writes compact JSON without escaping <, > or &, for compatibility with the Python library harel.
type jsonCodec struct{}

func (jsonCodec) Marshal(v any) ([]byte, error) {
	w := jsonWriterPool.Get().(*jsonWriter)
	defer w.returnToPool()
	if err := w.enc.Encode(v); err != nil {
		return nil, err
	}
	return bytes.Clone(bytes.TrimSuffix(w.buf.Bytes(), []byte{'\n'})), nil
}

func (jsonCodec) Unmarshal(data []byte, v any) error { return codec.DecodeJSON(data, v) }

type jsonWriter struct {
	buf bytes.Buffer
	enc *json.Encoder
}

var jsonWriterPool = sync.Pool{New: func() any {
	w := new(jsonWriter)
	w.enc = json.NewEncoder(&w.buf)
	w.enc.SetEscapeHTML(false)
	return w
}}

const maxPooledBufferBytes = 1 << 20

func (w *jsonWriter) returnToPool() {
	if w.buf.Cap() > maxPooledBufferBytes {
		return
	}
	w.buf.Reset()
	jsonWriterPool.Put(w)
}

// encodeWithCodec encodes the snapshot or an event of execution id, and validates the result if it is JSON.
func (s *Store) encodeWithCodec(id, field string, v any) ([]byte, error) {
	data, err := s.cfg.Codec.Marshal(v)
	if err != nil {
		return nil, &ValidationError{Field: field, Reason: "cannot be encoded: " + err.Error(), cause: err}
	}
	if !s.usesJSON {
		return bytes.Clone(data), nil // the codec may reuse its buffer, and the commit may be resent later
	}
	return data, s.validateEncodedJSON(id, field, data, v)
}

// validateEncodedJSON returns an error if encoding v as JSON lost data or produced undecodable text.
func (s *Store) validateEncodedJSON(id, field string, text []byte, v any) error {
	switch reason := codec.JSONTextProblem(text, v); reason {
	case "":
		return nil
	case codec.LoneSurrogateReason:
		return s.rejectOrLogJSONProblem(id, &ValidationError{Field: field, Reason: reason})
	default:
		return invalidFieldError(field, reason)
	}
}

func (s *Store) rejectOrLogJSONProblem(id string, problem *ValidationError) error {
	if s.cfg.StrictJSON {
		return problem
	}
	s.rateLimitedLog.Warn("mongostore: committing JSON that this Go type or a parser in another language may fail to load; set Config.StrictJSON to reject it",
		"execution", id, "field", strings.TrimPrefix(problem.Field, "."), "reason", problem.Reason)
	return nil
}

// encodeSnapshot encodes exe with the version that it will have after the commit.
func (s *Store) encodeSnapshot(h *Header, exe Execution) ([]byte, error) {
	data, err := func() ([]byte, error) {
		h.Version++
		defer func() { h.Version-- }() // deferred in case the codec panics
		return s.encodeWithCodec(h.ID, "Execution", exe)
	}()
	if err != nil || !s.usesJSON {
		return data, err
	}
	if problem := validateSnapshotDecodable(exe, data); problem != nil {
		return data, s.rejectOrLogJSONProblem(h.ID, problem)
	}
	return data, nil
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
	c.Data = jsonmerge.Merge(codec.ToCurrentForm(stored.text, reflect.TypeOf(exe)), own, jsonMergeTypeOf(exe))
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
	if r.Damage != nil || version != h.Version || !json.Valid(data) {
		return nil
	}
	h.cache = documentCache{KnownState: k, executionID: h.ID, unknownOutcomeCommits: h.cache.unknownOutcomeCommits, storedSnapshotJSON: &snapshotText{data}}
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

func validateSnapshotDecodable(exe Execution, text []byte) *ValidationError {
	v := reflect.ValueOf(exe).Elem()
	if isJSONObjectOrHasUnmarshaler(exe, text) && !codec.MayFailToDecode(v) {
		return nil
	}
	decoded := reflect.New(v.Type()).Interface().(Execution)
	err := decodeJSONSnapshot(text, decoded)
	if err == nil {
		return nil
	}
	field := "Execution"
	var typeErr *json.UnmarshalTypeError
	if errors.As(err, &typeErr) && typeErr.Field != "" {
		field += "." + typeErr.Field
	}
	return &ValidationError{Field: field, Reason: fmt.Sprintf(
		"encodes to JSON that cannot be decoded back into %T: %s (add an UnmarshalJSON method to the field's type or an enclosing type)", exe, describeTypeMismatch(err),
	), cause: err}
}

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
	return bytes.HasPrefix(bytes.TrimLeft(text, " \t\r\n"), []byte{'{'}) || codec.HasJSONUnmarshaler(reflect.TypeOf(exe))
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
