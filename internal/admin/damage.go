package admin

import (
	"errors"
	"strings"

	"github.com/execstore/mongostore"
)

// UnrepairablePart returns "state", "checkpoint" or "stream" if err reports damage to that part, which Store.Repair never changes.
// Otherwise it returns "".
func UnrepairablePart(err error) string {
	var damage *mongostore.DamagedError
	if !errors.As(err, &damage) {
		return ""
	}
	switch part, _, _ := strings.Cut(damage.Field, " "); part {
	case "data":
		return "state"
	case "checkpoint", "stream":
		return part
	}
	return ""
}
