package runquery

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/cursor"
)

// listPosition identifies the last run that a listing has examined, so that the next page can continue. The zero value is the start.
type listPosition struct {
	phase    listPhase
	sortTime float64 // in phaseByTime, the run's started_at or stuck_at, in Unix seconds
	runID    string  // empty if no run of this phase has been examined yet
}

// listPhase says which query a listing has reached. A listing needs several queries in turn, because an older run lacks the indexed time by
// which the first query sorts.
type listPhase int

const (
	phaseByTime      listPhase = iota // reads runs sorted by started_at (or stuck_at, for retrying runs), and then by ID
	phaseMissingTime                  // follows phaseByTime, and reads the runs that have no time to sort by
	phaseByID                         // reads runs sorted by ID, when no index by time can be used
	phaseRunningByID                  // follows phaseByID in a search for retrying runs, and reads the RUNNING runs
)

// sharesTimeWith reports whether only their IDs order the two positions.
func (p listPosition) sharesTimeWith(other listPosition) bool {
	return p.phase == other.phase && p.sortTime == other.sortTime
}

// beforeItsTime returns a position before all runs that have p's time, in a listing that begins with the newest. It has no run's ID.
func (p listPosition) beforeItsTime() listPosition {
	if p.phase != phaseByTime {
		return listPosition{phase: p.phase}
	}
	return listPosition{phaseByTime, math.Nextafter(p.sortTime, math.Inf(1)), "-"} // an empty ID would mean the start of the listing
}

func (p listPosition) encodeCursor(digest []byte) string {
	return cursor.Encode(fmt.Sprintf("%d %s %s", p.phase, strconv.FormatFloat(p.sortTime, 'g', -1, 64), p.runID), digest)
}

func decodeCursor(text string, digest []byte) (p listPosition, _ error) {
	text, _, _ = strings.Cut(text, sealedIDSeparator)
	after, reason := cursor.Decode(text, digest)
	if reason != "" {
		return p, &mongostore.ValidationError{Field: "cursor", Reason: reason}
	}
	if after == "" {
		return p, nil
	}
	name, rest, _ := strings.Cut(after, " ")
	at, id, _ := strings.Cut(rest, " ")
	n, err := strconv.Atoi(name)
	seconds, timeErr := strconv.ParseFloat(at, 64)
	if err != nil || timeErr != nil || math.IsNaN(seconds) || listPhase(n) < phaseByTime || listPhase(n) > phaseRunningByID {
		return p, &mongostore.ValidationError{Field: "cursor", Reason: "must be a cursor of this listing"}
	}
	return listPosition{listPhase(n), seconds, id}, nil
}
