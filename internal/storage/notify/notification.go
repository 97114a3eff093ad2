package notify

import (
	"encoding/binary"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// neverDue is the due time of a notification that announces no work.
var neverDue = math.Inf(1)

// Commit names the commit that has made work due, so that a listener can claim its execution without a search. It is zero if the work is
// of another kind, or stems from several commits.
type Commit struct {
	ExecutionID string
	ID          bson.ObjectID
	// IsInFlight means that the commit had not returned yet. If it succeeds, it is announced again.
	IsInFlight bool
}

// notification is a document of the collection. It combines all calls since the previous one.
type notification struct {
	due         float64 // the earliest due time of the work, or neverDue
	commit      Commit
	workCalls   int           // not stored
	topics      []uint32      // the hashes of the topics that have changed
	quiet       time.Duration // behind a router, how long a busy sender will stay silent
	isJournaled bool          // not stored; see FlushJournalSoon
}

// maxTopics keeps one notification from displacing many others. The watchers of further topics must poll.
const maxTopics = 1024

func emptyNotification() notification { return notification{due: neverDue} }

func (m *notification) isEmpty() bool {
	return m.due == neverDue && len(m.topics) == 0 && !m.isJournaled
}

func (m *notification) addWork(due float64, commit Commit) {
	isRepeat := commit.ExecutionID != "" && commit.ID == m.commit.ID
	if !isRepeat {
		m.workCalls++
	}
	m.commit = Commit{}
	if m.workCalls == 1 {
		m.commit = commit
	}
	m.due = min(m.due, due)
}

// calls measures the load that m stands for, and is 1 for a caller who is alone. Such a caller can change two topics in quick succession,
// as when a run finishes just after its child.
func (m *notification) calls() int { return max(m.workCalls, len(m.topics)-1, 1) }

func (m *notification) marshal() bson.D {
	doc := bson.D{{Key: "_id", Value: bson.NewObjectID()}, {Key: "due", Value: m.due}}
	if m.commit.ExecutionID != "" {
		doc = append(doc, bson.E{Key: "execution", Value: m.commit.ExecutionID}, bson.E{Key: "commit", Value: m.commit.ID})
	}
	if m.commit.IsInFlight {
		doc = append(doc, bson.E{Key: "in_flight", Value: true})
	}
	switch {
	case m.quiet > 0: // wakes every watcher, so it needs no topics
		doc = append(doc, bson.E{Key: "quiet_ms", Value: m.quiet.Milliseconds()})
	case len(m.topics) > 0:
		var packed []byte
		for _, hash := range m.topics {
			packed = binary.BigEndian.AppendUint32(packed, hash)
		}
		doc = append(doc, bson.E{Key: "changed", Value: packed})
	}
	return doc
}

func parseNotification(doc bson.Raw) (m notification) {
	m.due, _ = doc.Lookup("due").AsFloat64OK()
	m.commit.ExecutionID, _ = doc.Lookup("execution").StringValueOK()
	m.commit.ID, _ = doc.Lookup("commit").ObjectIDOK()
	m.commit.IsInFlight, _ = doc.Lookup("in_flight").BooleanOK()
	ms, _ := doc.Lookup("quiet_ms").AsInt64OK()
	m.quiet = time.Duration(min(max(ms, 0), maxQuietPeriod.Milliseconds())) * time.Millisecond
	_, packed, _ := doc.Lookup("changed").BinaryOK()
	for ; len(packed) >= 4; packed = packed[4:] {
		m.topics = append(m.topics, binary.BigEndian.Uint32(packed))
	}
	return m
}
