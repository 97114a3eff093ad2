package runformat

import (
	"encoding/json"
	"strings"
	"time"
)

// SchedulePrefix begins both the ID and the workflow name of a schedule's own run.
const SchedulePrefix = "schedule "

// PlanZone holds the readings of the clock that a fixed schedule's last and next time stand for. The offsets are those with which Last and
// Next were computed, in seconds east of UTC. Each applies only to its own instant, because in an older run the schedule's times may have
// changed without this value.
type PlanZone struct {
	Name       string    `json:"name"`
	Last       time.Time `json:"last"`
	Next       time.Time `json:"next"`
	LastOffset int       `json:"last_offset"`
	NextOffset int       `json:"next_offset"`
}

// IsSchedule reports whether a run with this ID and workflow is a schedule's own run, as opposed to a run that a schedule starts.
func IsSchedule(id, workflow string) bool {
	return id == workflow && strings.HasPrefix(id, SchedulePrefix)
}

// ScheduledRunID returns the ID of the run that a schedule starts for a time.
func ScheduledRunID(schedule string, at time.Time) string {
	return schedule + "@" + at.Format(time.RFC3339Nano)
}

// LastScheduledTime decodes the input of a schedule's own run. ok is false if it is not a time.
func LastScheduledTime(input Payload) (last time.Time, ok bool) {
	err := json.Unmarshal([]byte(input.JSON), &last)
	return last, err == nil && !last.IsZero()
}
