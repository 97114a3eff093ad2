package proxy

import (
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// OnBell says whether a command is one by which processes wake each other.
func OnBell(command bson.Raw) bool {
	collection, ok := command.Lookup("collection").StringValueOK() // of a getMore
	if first, err := command.IndexErr(0); err == nil && !ok {
		collection, _ = first.Value().StringValueOK()
	}
	return strings.HasSuffix(collection, "bell")
}

// IsHousekeeping says whether the driver sends this command by itself: to
// shake hands, watch the server, or say goodbye.
func IsHousekeeping(name string) bool {
	switch name {
	case "hello", "isMaster", "ismaster", "ping", "endSessions", "saslStart", "saslContinue", "buildInfo":
		return true
	}
	return false
}
