package flow

import (
	"strconv"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Now returns the time at which the run first reached the call, by Config.Clock, in UTC and whole milliseconds. It stores a checkpoint, so
// name must be unique among the run's calls of Now. It is never cancelled.
func Now(c *Context, name string) time.Time {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Now", validateName("name", name))
	cp := c.replayOrStoreValue(runformat.NowKind.Call(name), func() payload {
		return payload{JSON: strconv.FormatInt(c.activation.now().UnixMilli(), 10)}
	})
	return time.UnixMilli(decodeOrBlockRun[int64](c, "the checkpoint "+cp.Name, cp.Data)).UTC()
}
