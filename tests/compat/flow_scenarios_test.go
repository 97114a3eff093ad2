package compat

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// scenario is a script, the commands that its run needs, and its expected end.
type scenario struct {
	name    string
	script  wf.Script
	actions []action // in order; the versions take turns at sending them
	end     string
	// handovers lists pairs of steps that different versions must run if the versions alternate. A step is named by
	// its StepLog.ID without the run's ID.
	handovers [][2]string
}

// action is a command that is due once the run's status or active path equals when, or at once if when is empty.
type action struct {
	when string
	wf.Command
}

func signalWhen(when, name, payload string) action {
	return action{when, wf.Command{Verb: "signal", Name: name, Payload: payload}}
}

var (
	charge, bill, ship = wf.Step("charge"), wf.Transaction("bill"), wf.Step("ship")
	nap, awaitGo       = wf.Sleep("nap", wf.Moment), wf.Signal("go", 0)
)

const atGo = "signal go#1"

var scenarios = []scenario{{
	name:      "order",
	script:    wf.NewScript(charge, nap, bill, wf.Signal("go", 48*time.Hour), wf.Step("pack"), wf.Signal("never", wf.Moment), wf.Flaky("ship")),
	actions:   []action{signalWhen(atGo, "go", "now")},
	end:       "DONE charge bill now pack timeout ship",
	handovers: [][2]string{{" charge", " bill"}, {" bill", " pack"}},
}, {
	name:      "branches",
	script:    wf.NewScript(wf.Parallel([]wf.Call{charge, nap, bill}, []wf.Call{awaitGo, wf.Transaction("count")}, []wf.Call{wf.Flaky("pack")}), ship),
	actions:   []action{signalWhen(atGo, "go", "now")},
	end:       "DONE charge bill now count pack ship",
	handovers: [][2]string{{" charge", " bill"}, {" bill", " count"}},
}, {
	name: "parent",
	script: wf.NewScript(wf.Parallel(
		[]wf.Call{wf.Child("", "near", charge, nap, wf.Continue(bill))},
		[]wf.Call{wf.Child(wf.MailQueue, "far", charge, wf.Child("", "back", bill), nap, ship)},
	), ship),
	end:       "DONE (charge bill) (charge (bill) ship) ship",
	handovers: [][2]string{{"/near charge", "/near bill"}, {"/far charge", "/far/back bill"}, {"/far ship", " ship"}},
}, {
	name: "cancelled",
	script: wf.NewScript(charge, bill, wf.Parallel([]wf.Call{awaitGo, ship}, []wf.Call{wf.Sleep("long", time.Hour), wf.Step("pack")})).
		WithUndo(wf.Step("refund"), nap, wf.Transaction("credit")),
	actions:   []action{{atGo + ", sleep long", wf.Command{Verb: "cancel"}}},
	end:       "CANCELLED charge bill refund credit",
	handovers: [][2]string{{" charge", " refund"}, {" refund", " credit"}},
}, {
	name:   "resumed",
	script: wf.NewScript(bill, wf.Broken("charge"), wf.Broken("pack"), ship),
	actions: []action{
		{"FAILED", wf.Command{Verb: "repair and resume", Name: "charge"}},
		{"FAILED", wf.Command{Verb: "repair and resume", Name: "pack"}},
	},
	end:       "DONE bill charge pack ship",
	handovers: [][2]string{{" bill", " charge"}, {" charge", " pack"}},
}, {
	name:      "paused",
	script:    wf.NewScript(charge, awaitGo, ship),
	actions:   []action{{atGo, wf.Command{Verb: "pause"}}, signalWhen("", "go", "now"), {"RUNNING", wf.Command{Verb: "end pause"}}},
	end:       "DONE charge now ship",
	handovers: [][2]string{{" charge", " ship"}},
}, collectorScenario()}

// collectorScenario sends signals whatever the run is doing, and lets the other version repeat some with the same key.
// Unread signals and their keys must survive two ContinueAsNew. The last wait would read a duplicate.
func collectorScenario() scenario {
	item := wf.Signal("item", 0)
	s := scenario{
		name: "collector",
		script: wf.NewScript(item, charge, wf.Signal("first", 0), wf.Continue(
			item, bill, nap, item, wf.Continue(item, item, item, awaitGo, wf.Signal("item", wf.Moment), ship))),
		end: "DONE a charge x b bill c d e f now timeout ship",
	}
	for _, payload := range strings.Fields("a a b c d x c e a f f now") {
		name := cmp.Or(map[string]string{"x": "first", "now": "go"}[payload], "item")
		s.actions = append(s.actions, signalWhen("", name, payload))
	}
	return s
}

const (
	// Each generation of longScenario is large enough for an engine to cache its checkpoints.
	firstRounds, secondRounds = 14, 50
	checkpointsPerRound       = 6
)

// longScenario suspends three times in each round, so alternating versions swap their parts from round to round. A
// child's result is stored late, between older checkpoints. Both generations use the same names for their waits.
func longScenario() scenario {
	s := scenario{name: "long", end: "DONE"}
	addRounds := func(generation string, rounds int) (calls []wf.Call) {
		for i := 1; i <= rounds; i++ {
			id := fmt.Sprint(generation, i)
			calls = append(calls, wf.Signal("item", 0), wf.Parallel(
				[]wf.Call{wf.Child(wf.MailQueue, id, nap, ship)},
				[]wf.Call{wf.Step("charge-" + id), wf.Sleep(fmt.Sprint(i), wf.Moment), wf.Transaction("bill-" + id)},
			))
			s.actions = append(s.actions, signalWhen(fmt.Sprintf("signal item#%d", i), "item", id))
			s.end += fmt.Sprintf(" %[1]s (ship) charge-%[1]s bill-%[1]s", id)
			s.handovers = append(s.handovers, [2]string{" charge-" + id, " bill-" + id})
		}
		return calls
	}
	first := append(addRounds("a", firstRounds), wf.Step("continue"))
	s.end += " continue"
	s.script = wf.NewScript(append(first, wf.Continue(addRounds("b", secondRounds)...))...)
	return s
}
