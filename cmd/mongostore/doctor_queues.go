package main

import (
	"context"
	"maps"
	"slices"
	"strings"
)

// noteUncheckedQueues names the queues of workflow runs, which doctor checks only if one is selected.
func noteUncheckedQueues(_ context.Context, x *doctorRun) error {
	queues := x.queuesAmong(slices.Collect(maps.Keys(x.collections)))
	if x.useFlow || len(queues) == 0 {
		return errNotApplicable
	}
	var commands []string
	for _, queue := range queues {
		commands = append(commands, "`mongostore doctor "+x.queueFlag(queue)+"`")
	}
	x.noteUnchecked("the database also has workflow runs, which were not checked", "run "+strings.Join(commands, " and "))
	return nil
}
