package codec

import (
	"bytes"
	"errors"
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// maxDocumentDepth keeps user documents below the server's nesting limit of 200, with a margin for the update
// command that contains them.
const maxDocumentDepth = 150

// EncodeError explains why a value cannot be stored.
type EncodeError struct {
	Path   string // the rejected field, such as .items[2].price; empty if the whole value is rejected
	Reason string
	Cause  error // may be nil
}

func (r *EncodeError) Error() string { return strings.TrimSpace(r.Path + " " + r.Reason) }

// Unwrap returns Cause.
func (r *EncodeError) Unwrap() error { return r.Cause }

// EncodeDocument encodes a user's value as a document that the server and any driver can read. It uses bson
// tags, falling back to json tags. It returns an *EncodeError if encoding fails or would lose data.
func EncodeDocument(v any) (bson.Raw, error) { return encodeDocument(v, Registry) }

// EncodeInput is like EncodeDocument, but also keeps the offset and the precision of each time.
func EncodeInput(v any) (bson.Raw, error) { return encodeDocument(v, inputRegistry) }

func encodeDocument(v any, registry *bson.Registry) (bson.Raw, error) {
	doc, err := encodeWithoutValidation(v, registry)
	if err != nil {
		return nil, newEncodeError(err)
	}
	if err := doc.Validate(); err != nil {
		return nil, &EncodeError{Reason: "is malformed BSON: " + err.Error()}
	}
	if problem := unreadableDocumentReason(doc, maxDocumentDepth); problem != "" {
		return nil, &EncodeError{Reason: problem}
	}
	return doc, nil
}

// newEncodeError converts an encoder error to an *EncodeError, with the field's path if data would be lost.
func newEncodeError(err error) error {
	encodeErr := &EncodeError{Reason: "cannot be encoded as a BSON document: " + err.Error(), Cause: err}
	var pathErr *fieldPathError
	switch {
	case errors.Is(err, errTooDeep):
		encodeErr.Reason = errTooDeep.Error()
	case errors.As(err, new(*dataLossError)) && errors.As(err, &pathErr):
		encodeErr.Path = pathErr.fieldPath
		encodeErr.Reason = pathErr.cause.Error()
	}
	return encodeErr
}

// unreadableDocumentReason returns why the server or another driver could not read doc, or "". The possible problems
// are nesting beyond the given number of levels, and invalid UTF-8, which the Go driver lets through.
func unreadableDocumentReason(doc bson.Raw, levels int) string {
	if levels == 0 {
		return errTooDeep.Error()
	}
	for e := range rawbson.Elements(doc) {
		problem := ""
		switch v := e.Value(); v.Type {
		case bson.TypeString, bson.TypeSymbol, bson.TypeJavaScript:
			if !utf8.Valid(v.Value[4 : len(v.Value)-1]) { // StringValue would copy the bytes
				problem = "contains text that is not UTF-8"
			}
		case bson.TypeEmbeddedDocument, bson.TypeArray:
			problem = unreadableDocumentReason(bson.Raw(v.Value), levels-1)
		}
		if key, _, _ := bytes.Cut(e[1:], []byte{0}); !utf8.Valid(key) {
			problem = "contains a key that is not UTF-8"
		}
		if problem != "" {
			return problem
		}
	}
	return ""
}
