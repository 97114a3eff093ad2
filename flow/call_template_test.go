package flow

import (
	"encoding/json"
	"os"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file is the template for "Adding a kind of call" in ARCHITECTURE.md. It is only compiled, so that a rename cannot outdate it.
var _ = hostname

// A real kind belongs in internal/storage/runformat/calls.go.
const hostnameKind runformat.CallKind = "hostname"

// hostname returns the name of the host that first reached the call, on every replay.
func hostname(c *Context, name string) string {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Hostname", validateName("name", name))
	cp := c.replayOrStoreValue(hostnameKind.Call(name), func() payload {
		host, _ := os.Hostname()
		text, _ := json.Marshal(host) // the library's own values are JSON with any Config.Codec
		return payload{JSON: string(text)}
	})
	return decodeOrBlockRun[string](c, "the checkpoint "+cp.Name, cp.Data)
}
