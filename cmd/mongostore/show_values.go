package main

import (
	"encoding/json"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// jsonOfPayload returns nil if p has no value, or if the value needs the application's Codec.
func jsonOfPayload(p runformat.Payload) (value json.RawMessage) {
	text := []byte(p.JSON)
	if p.IsJSON {
		text = p.Binary
	}
	_ = json.Unmarshal(text, &value)
	return value
}

// printValue prints a run's input or result, which is nil if it needs the application's Codec.
func (a *app) printValue(name string, value json.RawMessage) {
	if value == nil {
		a.printf("\nthe %s is not shown, because it cannot be decoded without the application's codec\n", name)
		return
	}
	a.printJSONSection(name, value)
}

func (d *runDetails) printInput(a *app) {
	if d.MissingInput {
		a.printf("\nthe input was not kept\n")
		return
	}
	a.printValue("input", d.Input)
}
