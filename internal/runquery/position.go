package runquery

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/execstore/mongostore/internal/cursor"
)

// position is the last run that a listing has examined. The zero value is the start.
type position struct {
	phase phase
	time  float64 // by which the phase is ordered, if any
	id    string  // empty at the start of a phase
}

// phase is a part of a listing that has one order.
type phase int

const (
	byTime              phase = iota // by a time and then by ID
	withoutTime                      // the runs that lack that time, by ID
	withoutIndex                     // all runs, by ID
	runningWithoutIndex              // after those, for failing runs: the RUNNING ones, by ID
)

func (p position) encode(digest []byte) string {
	return cursor.Encode(fmt.Sprintf("%d %s %s", p.phase, strconv.FormatFloat(p.time, 'g', -1, 64), p.id), digest)
}

func decodePosition(text string, digest []byte) (p position, _ error) {
	after, reason := cursor.Decode(text, digest)
	if reason != "" {
		return p, invalid("cursor", reason)
	}
	if after == "" {
		return p, nil
	}
	name, rest, _ := strings.Cut(after, " ")
	at, id, _ := strings.Cut(rest, " ")
	n, err := strconv.Atoi(name)
	seconds, timeErr := strconv.ParseFloat(at, 64)
	if err != nil || timeErr != nil || math.IsNaN(seconds) || phase(n) < byTime || phase(n) > runningWithoutIndex {
		return p, invalid("cursor", "must be a cursor of this listing")
	}
	return position{phase(n), seconds, id}, nil
}
