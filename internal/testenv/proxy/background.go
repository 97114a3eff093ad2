package proxy

import (
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/notify"
)

// IsNotifierCommand reports whether command targets a notifier's bell collection, through which processes
// wake each other, or is a notifier's read for the end of a transaction.
func IsNotifierCommand(command bson.Raw) bool {
	comment, _ := command.Lookup("comment").StringValueOK()
	if comment == notify.VisibilityComment {
		return true
	}
	collection, ok := command.Lookup("collection").StringValueOK() // getMore names its collection in this field
	if first, err := command.IndexErr(0); err == nil && !ok {
		collection, _ = first.Value().StringValueOK()
	}
	return strings.HasSuffix(collection, "bell")
}

// IsPauseCheck reports whether command is the read by which a busy engine learns of paused workflows. It is sent once per second of real
// time, so its place among the other commands depends on the machine's speed.
func IsPauseCheck(command bson.Raw) bool {
	id, _ := command.Lookup("filter", "_id").StringValueOK()
	concern, _ := command.Lookup("readConcern", "level").StringValueOK()
	collection, _ := command.Lookup("find").StringValueOK()
	return id == "pauses" && concern == "local" && strings.HasSuffix(collection, "counters")
}

// IsHousekeeping reports whether the driver sends the named command on its own, for handshakes, monitoring or
// shutdown.
func IsHousekeeping(name string) bool {
	switch name {
	case "hello", "isMaster", "ismaster", "ping", "endSessions", "saslStart", "saslContinue", "buildInfo":
		return true
	}
	return false
}
