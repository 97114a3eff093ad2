package flow

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
)

// signalReader decodes payloads into the type of a WaitForSignal, Answer or OnSignal.
type signalReader interface {
	// check returns why the reader cannot take the payload, or nil. If mustBeWhole is set, the payload must also lose no member.
	check(a *activation, p payload, mustBeWhole bool) error
	// readPart returns the value of checkpoint.Read for a payload that the reader takes.
	readPart(a *activation, p payload) payload
}

type readerOf[T any] struct{}

func (readerOf[T]) check(a *activation, p payload, mustBeWhole bool) error {
	v, err := decodeAs[T](a.Engine, p)
	if err != nil || !mustBeWhole || takesAnyPayload[T]() {
		return err
	}
	path, isLost, err := findLostMember(a, p, v)
	if isLost {
		return fmt.Errorf("has the member %q, which the type %v would lose", path, reflect.TypeFor[T]())
	}
	return err
}

// maxReadPartBytes leaves space for the payload in the checkpoint's document.
const maxReadPartBytes = maxStepResultBytes - maxUnreadSignalBytes

// readPart encodes the decoded payload again. Options.Strict compares later replays with that part instead of the whole payload, because a
// webhook usually sends more members than the workflow declares. The result is zero if there is nothing to compare.
func (readerOf[T]) readPart(a *activation, p payload) payload {
	if !a.opts.Strict || takesAnyPayload[T]() || p.JSON != "" && !strings.Contains(p.JSON, "{") {
		return payload{}
	}
	v, err := decodeAs[T](a.Engine, p)
	if err != nil {
		return payload{}
	}
	part, err := a.encode(a.initial.ID, "payload", v, maxReadPartBytes)
	if err != nil { // a type that is only received need not be encodable
		return payload{}
	}
	if part.JSON == "" && !bytes.ContainsRune(a.toGenericJSON(part), '{') {
		return payload{}
	}
	return part
}

// takesAnyPayload reports whether T declares no members, so that the run has not chosen any of them.
func takesAnyPayload[T any]() bool {
	t := reflect.TypeFor[T]()
	return t.Kind() == reflect.Interface || t == reflect.TypeFor[json.RawMessage]()
}
