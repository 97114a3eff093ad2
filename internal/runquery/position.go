package runquery

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/execstore/mongostore/internal/cursor"
)

// listPosition is the last run that a listing has examined. The zero value is the start.
type listPosition struct {
	phase    listPhase
	sortTime float64 // by which the phase is ordered, if any
	runID    string  // empty at the start of a phase
}

// listPhase is a part of a listing that has one order.
type listPhase int

const (
	phaseByTime      listPhase = iota // by a time and then by ID
	phaseMissingTime                  // the runs that lack that time, by ID
	phaseByID                         // all runs, by ID
	phaseRunningByID                  // after those, for failing runs: the RUNNING ones, by ID
)

func (p listPosition) encodeCursor(digest []byte) string {
	return cursor.Encode(fmt.Sprintf("%d %s %s", p.phase, strconv.FormatFloat(p.sortTime, 'g', -1, 64), p.runID), digest)
}

func decodeCursor(text string, digest []byte) (p listPosition, _ error) {
	after, reason := cursor.Decode(text, digest)
	if reason != "" {
		return p, newValidationError("cursor", reason)
	}
	if after == "" {
		return p, nil
	}
	name, rest, _ := strings.Cut(after, " ")
	at, id, _ := strings.Cut(rest, " ")
	n, err := strconv.Atoi(name)
	seconds, timeErr := strconv.ParseFloat(at, 64)
	if err != nil || timeErr != nil || math.IsNaN(seconds) || listPhase(n) < phaseByTime || listPhase(n) > phaseRunningByID {
		return p, newValidationError("cursor", "must be a cursor of this listing")
	}
	return listPosition{listPhase(n), seconds, id}, nil
}
