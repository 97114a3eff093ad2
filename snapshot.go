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

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/jsonmerge"
)

// Codec turns a snapshot or an event into bytes and back. It gets what Commit and
// Emit were given; the Header is kept outside the snapshot too, so a codec may
// leave it out. It is used concurrently.
type Codec interface {
	Marshal(v any) ([]byte, error)
	Unmarshal(data []byte, v any) error
}

// jsonCodec writes JSON as harel does: compact, with <, > and & as they are.
type jsonCodec struct{}

func (jsonCodec) Marshal(v any) ([]byte, error) {
	w := jsonWriters.Get().(*jsonWriter)
	defer w.free()
	if err := w.enc.Encode(v); err != nil {
		return nil, err
	}
	return bytes.Clone(bytes.TrimSuffix(w.buf.Bytes(), []byte{'\n'})), nil
}

func (jsonCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data, v) }

// jsonWriter is an encoder with its buffer, kept for the next snapshot.
type jsonWriter struct {
	buf bytes.Buffer
	enc *json.Encoder
}

var jsonWriters = sync.Pool{New: func() any {
	w := new(jsonWriter)
	w.enc = json.NewEncoder(&w.buf)
	w.enc.SetEscapeHTML(false)
	return w
}}

// keptBuffer is the largest buffer that waits for the next snapshot, in bytes.
const keptBuffer = 1 << 20

func (w *jsonWriter) free() {
	if w.buf.Cap() > keptBuffer {
		return
	}
	w.buf.Reset()
	jsonWriters.Put(w)
}

// encode encodes the snapshot or an event of execution id. Only the default codec's output is checked.
func (s *Store) encode(id, field string, v any) ([]byte, error) {
	data, err := s.cfg.Codec.Marshal(v)
	if err != nil {
		return nil, &ValidationError{Field: field, Reason: "cannot be encoded: " + err.Error(), cause: err}
	}
	if !s.textCodec {
		return bytes.Clone(data), nil // the codec may have given what its caller uses again, and a commit is remembered
	}
	return data, s.checkJSON(id, field, data, v)
}

// checkJSON refuses text, the JSON of v, if encoding has altered v or nothing could decode it.
func (s *Store) checkJSON(id, field string, text []byte, v any) error {
	switch reason := codec.JSONTextProblem(text, v); reason {
	case "":
		return nil
	case codec.HalfSurrogate:
		return s.refuseIfStrict(id, &ValidationError{Field: field, Reason: reason})
	default:
		return invalid(field, reason)
	}
}

// refuseIfStrict returns problem if Config.StrictJSON is set, and otherwise logs it.
func (s *Store) refuseIfStrict(id string, problem *ValidationError) error {
	if s.cfg.StrictJSON {
		return problem
	}
	s.seldom.Warn("mongostore: committing JSON that some readers cannot load; Config.StrictJSON refuses it",
		"execution", id, "field", strings.TrimPrefix(problem.Field, "."), "reason", problem.Reason)
	return nil
}

// snapshot encodes exe as of its next version.
func (s *Store) snapshot(h *Header, exe Execution) ([]byte, error) {
	data, err := func() ([]byte, error) {
		h.Version++
		defer func() { h.Version-- }() // also when the codec panics
		return s.encode(h.ID, "Execution", exe)
	}()
	if err != nil || !s.textCodec {
		return data, err
	}
	if problem := unreadable(exe, data); problem != nil {
		return data, s.refuseIfStrict(h.ID, problem)
	}
	return data, nil
}

// keepUnknown adds to c the parts of the stored snapshot that exe's type cannot represent, and their labels.
func (s *Store) keepUnknown(ctx context.Context, c *document.Contents, h *Header, exe Execution) error {
	if h.keptText() == nil && h.Version > 0 {
		if err := s.recollect(ctx, h); err != nil {
			return wrapErr("commit", h.ID, err)
		}
	}
	stored := h.keptText()
	if stored == nil {
		return nil
	}
	own := c.Data
	c.Data = jsonmerge.Merge(stored.text, own, mergeType(exe))
	if !bytes.Equal(c.Data, own) {
		keepUnknownLabels(c, h, exe, own)
	}
	return nil
}

func mergeType(exe Execution) jsonmerge.Type {
	_, encodes := exe.(json.Marshaler)
	_, decodes := exe.(json.Unmarshaler)
	return jsonmerge.Type{Of: reflect.TypeOf(exe).Elem(), Codec: jsonCodec{}, Whole: encodes || decodes, Plain: headerKeys}
}

// decode reads a snapshot into exe, which is zero: text by JSON, whatever the codec is today.
func (s *Store) decode(data []byte, text bool, exe Execution) error {
	if text {
		return decodeText(data, exe)
	}
	return s.cfg.Codec.Unmarshal(data, exe)
}

// keptText is a snapshot in JSON as it stands in its document. A Header remembers it by a pointer,
// so that Headers stay comparable and do not print it. It never changes: copies of a value share it.
type keptText struct{ text []byte }

// keptText gives what h remembers of its current version; nil: nothing. That may be version 0,
// at which another writer may have stored an execution.
func (h *Header) keptText() *keptText {
	if h.known.Version != h.Version || h.known.id != h.ID {
		return nil
	}
	return h.known.kept
}

// recollect reads what a value that was decoded from elsewhere does not know of its document. It is
// remembered before anything is written: a commit that is repeated must not be merged with its own
// result. Where there is nothing to keep, or another version, the update finds out.
func (s *Store) recollect(ctx context.Context, h *Header) error {
	doc, err := s.read(ctx, "commit", h.ID, document.LoadFields)
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	r := document.Read(h.ID, doc)
	version := r.Version()
	data, _ := r.Snapshot()
	k := r.Known(version)
	if r.Damage != nil || version != h.Version || !json.Valid(data) {
		return nil
	}
	h.known = known{Known: k, id: h.ID, open: h.known.open, kept: &keptText{data}}
	return nil
}

// headerKeys are the members of a snapshot that are the Header's.
var headerKeys = func() (keys []string) {
	for i := range headerType.NumField() {
		if f := headerType.Field(i); f.IsExported() {
			keys = append(keys, codec.JSONKey(f))
		}
	}
	return keys
}()

// unreadable says why text, the JSON of exe, cannot be loaded into its type; nil: it can.
func unreadable(exe Execution, text []byte) *ValidationError {
	v := reflect.ValueOf(exe).Elem()
	if holdsExecution(exe, text) && !codec.WritesOneWay(v) {
		return nil
	}
	again := reflect.New(v.Type()).Interface().(Execution)
	err := decodeText(text, again)
	if err == nil {
		return nil
	}
	field := "Execution"
	var unfit *json.UnmarshalTypeError
	if errors.As(err, &unfit) && unfit.Field != "" {
		field += "." + unfit.Field
	}
	return &ValidationError{Field: field, Reason: fmt.Sprintf(
		"can be encoded, and never be loaded into %T again: %s (an UnmarshalJSON of the type, or of one around it, mends that)", exe, unfitness(err),
	), cause: err}
}

// decodeText reads the JSON of a snapshot into exe, which is zero.
func decodeText(text []byte, exe Execution) error {
	if !holdsExecution(exe, text) {
		return errNoObject
	}
	return jsonCodec{}.Unmarshal(text, exe)
}

var errNoObject = errors.New("is no JSON object")

// holdsExecution reports whether text can be an execution at all: an object, but for types
// that read it themselves. JSON's null would be a zero value without a word.
func holdsExecution(exe Execution, text []byte) bool {
	_, readsItself := exe.(json.Unmarshaler)
	return readsItself || bytes.HasPrefix(bytes.TrimLeft(text, " \t\r\n"), []byte{'{'})
}

// undecodable is the error for what stands in a field and cannot be decoded into v. Bytes
// that are sound are no damage: it is the Go type that they do not fit.
func undecodable(id, field string, v any, sound bool, err error) *DamagedError {
	e := &DamagedError{ExecutionID: id, Field: field, Reason: "cannot be decoded: " + err.Error(), cause: err}
	if errors.Is(err, errNoObject) {
		e.Reason = err.Error()
	} else if sound || errors.As(err, new(*json.UnmarshalTypeError)) {
		e.Reason, e.sound = fmt.Sprintf("does not fit %T: %s", v, unfitness(err)), true
	}
	return e
}

// ofSeq says which entry it is.
func (e *DamagedError) ofSeq(seq int64) *DamagedError {
	e.Reason = "seq " + strconv.FormatInt(seq, 10) + ": " + e.Reason
	return e
}

// unfitness says where JSON and a Go type differ.
func unfitness(err error) string {
	var unfit *json.UnmarshalTypeError
	if !errors.As(err, &unfit) {
		return err.Error()
	}
	return fmt.Sprintf("%s is %s in JSON, and %s in Go", cmp.Or(unfit.Field, "it"), unfit.Value, unfit.Type)
}
