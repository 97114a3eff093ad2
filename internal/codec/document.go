package codec

import (
	"bytes"
	"errors"
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Package bsonvalues stores the values of users as BSON documents that hold all that their JSON
// would, and refuses, by its place, what would be lost.

// maxDepth keeps user documents below the server's nesting limit of 200, with room
// for the update around them.
const maxDepth = 150

// Refusal says why a value cannot be stored as a document.
type Refusal struct {
	Path   string // to the part that is refused, such as .items[2].price; empty: the whole
	Reason string
	Cause  error // nil: none
}

func (r *Refusal) Error() string { return strings.TrimSpace(r.Path + " " + r.Reason) }

// Unwrap gives the cause.
func (r *Refusal) Unwrap() error { return r.Cause }

// EncodeDocument encodes a user's value, by bson tags, else json tags, as a document that the
// server and every language can read. Returns a *Refusal if it cannot.
func EncodeDocument(v any) (bson.Raw, error) {
	doc, err := encode(v)
	if err != nil {
		return nil, refusal(err)
	}
	if err := doc.Validate(); err != nil {
		return nil, &Refusal{Reason: "is broken BSON: " + err.Error()}
	}
	if problem := documentProblem(doc, maxDepth); problem != "" {
		return nil, &Refusal{Reason: problem}
	}
	return doc, nil
}

// refusal names what could not be encoded.
func refusal(err error) error {
	refused := &Refusal{Reason: "cannot be encoded as a BSON document: " + err.Error(), Cause: err}
	var placed *placedError
	switch {
	case errors.Is(err, errTooDeep):
		refused.Reason = errTooDeep.Error()
	case errors.As(err, new(*lossError)) && errors.As(err, &placed):
		refused.Path, refused.Reason = placed.path, placed.cause.Error()
	}
	return refused
}

// documentProblem says why the server or another language could not read a valid doc;
// empty: it can. The encoder lets text through that is not UTF-8.
func documentProblem(doc bson.Raw, levels int) string {
	if levels == 0 {
		return errTooDeep.Error()
	}
	for e := range rawbson.Elements(doc) {
		problem := ""
		switch v := e.Value(); v.Type {
		case bson.TypeString, bson.TypeSymbol, bson.TypeJavaScript:
			if !utf8.Valid(v.Value[4 : len(v.Value)-1]) { // StringValue would copy it
				problem = "holds text that is not UTF-8"
			}
		case bson.TypeEmbeddedDocument, bson.TypeArray:
			problem = documentProblem(bson.Raw(v.Value), levels-1)
		}
		if key, _, _ := bytes.Cut(e[1:], []byte{0}); !utf8.Valid(key) {
			problem = "holds a key that is not UTF-8"
		}
		if problem != "" {
			return problem
		}
	}
	return ""
}
