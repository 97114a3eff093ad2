package flowmodel

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
)

// theme biases a scenario towards features that interact. A fault needs several operations in a row on one run, and
// uniform choices would rarely produce them.
type theme struct {
	name                  string
	calls                 map[kind]int   // weights that replace defaultCallWeights
	operations            map[string]int // weights that replace those of the table of operations
	operationsDuringStall map[string]int
	// The probabilities, in percent, that an engine is set to stall, that a version-dependent call precedes a call, and
	// that a step fails for good.
	stalls, optional, broken    int
	overtakes                   int // the probability that another engine executes a new run before its stalled engine continues
	hasLongHistories, hasLimits bool

	costs   dice                     // chooses the costs of tickets; if it is zero, they have none
	opening func(*generator) []*call // replaces the first call of each root workflow
}

var defaultCallWeights = map[kind]int{kindStep: 4, kindTransaction: 3, kindCharge: 3, kindSleep: 3, kindWait: 3, kindParallel: 2, kindChild: 2}

var themes = []theme{
	{name: "everything", stalls: 30, optional: 20, broken: 10},
	{
		name: "stalls", stalls: 60, optional: 5, broken: 5, overtakes: 70, opening: (*generator).generateSteps,
		calls:                 map[kind]int{kindTransaction: 8, kindStep: 6, kindSleep: 1, kindWait: 1, kindParallel: 1, kindChild: 1},
		operations:            map[string]int{"start": 6, "start and stall": 30, "erase during a read": 20},
		operationsDuringStall: map[string]int{"take over": 14, "erase": 4, "release": 8},
	},
	{
		name: "deploys and cancellations", stalls: 5, optional: 50, opening: (*generator).generateWaitingOrder,
		calls:      map[kind]int{kindCharge: 8, kindChild: 1},
		operations: map[string]int{"deploy and cancel": 30, "start": 12, "start and cancel": 6},
	},
	{
		name: "signals", stalls: 15, optional: 10,
		calls:      map[kind]int{kindWait: 16, kindChild: 1},
		operations: map[string]int{"signal": 10, "bad signal": 6, "late signal": 8, "discard": 12},
	},
	{
		name: "failures", stalls: 50, optional: 10, broken: 20, opening: (*generator).generateFailures,
		calls:                 map[kind]int{kindStep: 8, kindWait: 1, kindSleep: 1},
		operations:            map[string]int{"resume": 14, "start and stall": 8, "start and shut down": 20},
		operationsDuringStall: map[string]int{"shut down": 20},
	},
	{
		name: "long histories", stalls: 40, optional: 15, broken: 10, hasLongHistories: true, opening: (*generator).generateSteps,
		calls:      map[kind]int{kindSleep: 6},
		operations: map[string]int{"advance": 12, "start": 2},
	},
	{
		name: "deploys and children", stalls: 5, optional: 20, broken: 30, opening: (*generator).generateSlowChild,
		calls:      map[kind]int{kindChild: 8, kindParallel: 1},
		operations: map[string]int{"deploy and wake": 40, "resume": 8},
	},
	{
		name: "stalls and cancellations", stalls: 60, optional: 5, broken: 10,
		calls:                 map[kind]int{kindCharge: 6, kindParallel: 4},
		operations:            map[string]int{"cancel": 10, "start and stall": 12, "start and cancel": 12},
		operationsDuringStall: map[string]int{"cancel": 8, "shut down": 4},
	},
}

// dice makes the random choices of a scenario. Only the scenario's goroutine uses it.
type dice struct{ *rand.Rand }

func (d dice) chance(percent int) bool { return d.IntN(100) < percent }

func pick[T any](d dice, from ...T) T { return from[d.IntN(len(from))] }

// pickWeighted returns a key of defaults. A weight in overrides replaces the default.
func pickWeighted[K cmp.Ordered](d dice, defaults, overrides map[K]int) K {
	var urn []K
	for _, key := range slices.Sorted(maps.Keys(defaults)) {
		urn = append(urn, slices.Repeat([]K{key}, cmp.Or(overrides[key], defaults[key]))...)
	}
	return pick(d, urn...)
}
