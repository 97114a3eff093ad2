package flow

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"

	"github.com/execstore/mongostore/internal/base/codec"
)

// signalReader decodes payloads into the type of a WaitForSignal, Answer or OnSignal.
type signalReader interface {
	// check returns why the reader cannot take the payload, or nil.
	check(a *activation, p payload) error
	// readPart returns the part of an accepted payload that the reader's type keeps. The wait stores that part in checkpoint.Read.
	readPart(a *activation, p payload) payload
}

type readerOf[T any] struct{}

// check rejects a payload that does not decode, or that seems to have a field under another name.
func (readerOf[T]) check(a *activation, p payload) error {
	v, err := decodeAs[T](a.Engine, p)
	if err != nil || takesAnyPayload[T]() {
		return err
	}
	text := []byte(p.JSON)
	if p.JSON == "" {
		// JSON's names of the fields apply to a custom codec only if the codec's own output passes the check.
		own, _ := a.encode("payload", v, nil, maxReadPartBytes)
		if codec.DecodeEvent(a.toGenericJSON(own), new(T)) != nil {
			return nil
		}
		text = a.toGenericJSON(p)
	}
	renamed, ok := errors.AsType[*codec.RenamedFieldError](codec.DecodeEvent(text, new(T)))
	if ok {
		return fmt.Errorf("cannot be read: %w", renamed)
	}
	return nil
}

// maxReadPartBytes leaves space for the payload in the checkpoint's document.
const maxReadPartBytes = maxStepResultBytes - maxUnreadSignalBytes

// readPart decodes the payload into a T and encodes it again, which leaves only the members that T declares. Later replays are compared
// with that part instead of the whole payload, because a webhook usually sends more members than the workflow declares. The result
// is zero if there is nothing to compare.
func (readerOf[T]) readPart(a *activation, p payload) payload {
	if takesAnyPayload[T]() || p.JSON != "" && !strings.Contains(p.JSON, "{") {
		return payload{}
	}
	v, err := decodeAs[T](a.Engine, p)
	if err != nil {
		return payload{}
	}
	part, err := a.encode("payload", v, nil, maxReadPartBytes)
	if err != nil { // a type that is only received need not be encodable
		return payload{}
	}
	if part.JSON == "" && !bytes.ContainsRune(a.toGenericJSON(part), '{') {
		return payload{}
	}
	return part
}

// takesAnyPayload reports whether T is an interface or json.RawMessage. Such a type declares no members to compare with a payload's.
func takesAnyPayload[T any]() bool {
	t := reflect.TypeFor[T]()
	return t.Kind() == reflect.Interface || t == reflect.TypeFor[json.RawMessage]()
}
