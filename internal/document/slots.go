package document

import (
	"encoding/binary"
	"math/rand/v2"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// CommitSlots is the number of commit IDs that a document retains, each in commits.<version mod CommitSlots>.
const Slots = 8

// CommitID identifies a commit within its document. It consists of the version that the commit creates,
// modulo 2^32, and 8 random bytes. The version reveals a stale slot, left by a writer that stores no commit
// IDs.
type CommitID [12]byte

// NewCommitID returns a random ID for a commit that creates version.
func NewCommitID(version int64) CommitID {
	var id CommitID
	binary.BigEndian.PutUint32(id[:4], uint32(version))
	binary.BigEndian.PutUint64(id[4:], rand.Uint64())
	return id
}

// IsForVersion reports whether id belongs to a commit that creates version.
func (id CommitID) Makes(version int64) bool {
	return id != CommitID{} && binary.BigEndian.Uint32(id[:4]) == uint32(version)
}

// SlotKey returns the key in commits that holds the commit ID for version.
func SlotKey(version int64) string { return strconv.FormatInt(version%Slots, 10) }

// SlotOf returns the commit ID in the slot for version, or zero if the slot is absent or malformed.
func SlotOf(doc bson.Raw, version int64) CommitID {
	return readCommitSlot(doc.Lookup("commits"), version)
}

func readCommitSlot(commits bson.RawValue, version int64) CommitID {
	oid, ok := rawbson.Inside(commits, SlotKey(version)).ObjectIDOK()
	if !ok {
		return CommitID{}
	}
	return CommitID(oid)
}
