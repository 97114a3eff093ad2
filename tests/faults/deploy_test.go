package faults_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// Parts of the errors with which the old code blocks a run.
const blockedByField, blockedByVersion = `has the member "Coupon"`, "the run has version 1"

// The slots of the fleet.
var oldSlots, newSlots, allSlots = []int{0, 1}, []int{2, 3}, []int{0, 1, 2, 3}

// TestRollingDeploy replaces two workers by two whose code adds a step and a field. Each effect must happen once and with
// its run's whole input, and every run must end without an operator.
func TestRollingDeploy(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	d := newDeployScenario(t)

	// Only the old engines run, so they meet the added field.
	d.sendToAll(oldSlots, "run")
	early, withField := d.startRuns(oldSlots, 8), d.startRuns(newSlots, 4)
	d.requireBlocked(withField, blockedByField)

	// Only the new engines run. They continue some runs of the old code, and add the step to runs that the old code starts.
	d.sendToAll(oldSlots, "stop")
	d.sendToAll(newSlots, "run")
	d.pay(oldSlots, early[:2])
	withStep := d.startRuns(oldSlots, 4)
	d.awaitRuns(withStep, "WAITING")

	// The new engines restart, so the old ones meet the added step.
	d.sendToAll(newSlots, "stop")
	d.sendToAll(oldSlots, "run")
	d.pay(newSlots, slices.Concat(withStep, early[2:4]))
	d.requireBlocked(withStep, blockedByVersion)

	// All engines compete. The old ones then end in turn, each just after new work has arrived.
	d.sendToAll(newSlots, "run")
	mixed := d.startRuns(allSlots, 40)
	d.pay(allSlots, slices.Concat(mixed, early[4:6], mixed[:20]))
	d.awaitRuns(mixed, "WAITING", "RETRYING", "DONE")
	for _, slot := range oldSlots {
		d.pay(allSlots[slot:], d.startRuns(allSlots[slot:], 8))
		d.send(slot, "stop", nil)
		d.fleet.kill(d.fleet.processes[slot])
	}

	late := d.startRuns(newSlots, 4)
	for range purchaseRounds {
		d.pay(newSlots, d.runs)
	}
	d.awaitRuns(d.runs, "DONE", "FAILED", "CANCELLED")
	d.sendToAll(newSlots, "stop")
	d.fleet.killAll()
	d.checkEffects()
	d.requireScreened(early, false)
	d.requireScreened(slices.Concat(withField, withStep, late), true)
}

type deployScenario struct {
	t        *testing.T
	store    *mongostore.Store
	fleet    *flowFleet
	runs     []newPurchase // the first input of each
	payments map[newPurchase]int
	commands int
	latest   map[string]mongostore.Summary // the result of the latest poll, by run ID
	blocked  map[string]map[string]bool    // the IDs of the runs that a poll has found blocked, by cause
}

func newDeployScenario(t *testing.T) *deployScenario {
	server := mongotest.Start(t, mongotest.Options{ReplicaSet: true}).Node(0)
	t.Cleanup(server.Kill) // skips the check for open cursors, which killed workers leave behind
	store := storetest.New(t, server.Client(longSelectionTimeout), mongostore.Config{Database: flowDatabase})
	engine := storetest.NewEngine(t, store, flow.Options{})
	require.NoError(t, engine.Setup(t.Context()))
	fleet := &flowFleet{t: t, journal: newFlowJournal()}
	for slot, code := range []string{oldCode, oldCode, newCode, newCode} {
		fleet.env = []string{envFlowWorkerURI + "=" + server.URI(), envDeployVersion + "=" + code}
		fleet.start(slot)
	}
	return &deployScenario{
		t: t, store: engine.Store(), fleet: fleet, payments: map[newPurchase]int{}, latest: map[string]mongostore.Summary{},
		blocked: map[string]map[string]bool{blockedByField: {}, blockedByVersion: {}},
	}
}

// send waits until the worker has executed the command.
func (d *deployScenario) send(slot int, verb string, in *newPurchase) {
	d.commands++
	input, err := json.Marshal(in)
	require.NoError(d.t, err)
	command := deployCommand{fmt.Sprint("command ", d.commands), verb, input}
	require.NoError(d.t, json.NewEncoder(d.fleet.processes[slot].Stdin).Encode(command))
	mongotest.Receive(d.t, d.fleet.journal.firstReturn(callID{run: command.ID}).opened, "the command", verb)
}

func (d *deployScenario) sendToAll(slots []int, verb string) {
	for _, slot := range slots {
		d.send(slot, verb, nil)
	}
}

// startRuns lets the workers take turns. Those with the new code set the added field.
func (d *deployScenario) startRuns(slots []int, count int) (started []newPurchase) {
	for i := range count {
		slot, in := slots[i%len(slots)], newPurchase{Cents: 100 + len(d.runs)}
		if slices.Contains(newSlots, slot) {
			in.Coupon = fmt.Sprint("SAVE", len(d.runs))
		}
		d.send(slot, "start", &in)
		d.runs, started = append(d.runs, in), append(started, in)
	}
	return started
}

// pay signals each run that has an unpaid round. The turns are shifted, so that a worker also signals runs of the other code.
func (d *deployScenario) pay(slots []int, runs []newPurchase) {
	for i, in := range runs {
		if d.payments[in] < purchaseRounds {
			d.payments[in]++
			d.send(slots[(i+1)%len(slots)], "pay", &in)
		}
	}
}

// awaitRuns waits until each of the runs has one of the statuses. No run may be retried for an unexpected cause meanwhile.
func (d *deployScenario) awaitRuns(runs []newPurchase, statuses ...string) {
	isPending := func(in newPurchase) bool { return !slices.Contains(statuses, d.latest[purchaseID(in.Cents)].Status) }
	for deadline := time.Now().Add(retryTimeout); ; time.Sleep(50 * time.Millisecond) {
		for run, err := range d.store.All(d.t.Context(), mongostore.ListOptions{}) {
			require.NoError(d.t, err)
			if d.latest[run.ID] = run; run.Status == "RETRYING" {
				cause := blockedByField
				if !strings.Contains(run.Outcome, cause) {
					cause = blockedByVersion
				}
				require.Contains(d.t, run.Outcome, cause, run.ID)
				d.blocked[cause][run.ID] = true
			}
		}
		i := slices.IndexFunc(runs, isPending)
		if i < 0 {
			return
		}
		require.True(d.t, time.Now().Before(deadline), "want one of %q: %+v", statuses, d.latest[purchaseID(runs[i].Cents)])
	}
}

// requireBlocked also waits for all other runs, so that the next phase finds them suspended.
func (d *deployScenario) requireBlocked(runs []newPurchase, cause string) {
	d.awaitRuns(d.runs, "WAITING", "RETRYING")
	for _, in := range runs {
		require.Contains(d.t, d.blocked[cause], purchaseID(in.Cents))
	}
}

// checkEffects compares the journal with the runs' inputs. The workers must have ended.
func (d *deployScenario) checkEffects() {
	t, effects, attemptsByCode := d.t, maps.Clone(d.fleet.journal.calls), map[string]int{}
	total := len(effects)
	for _, in := range d.runs {
		id := purchaseID(in.Cents)
		require.Equal(t, "DONE", d.latest[id].Status, id)
		for ; in.Round < purchaseRounds; in.Round++ {
			for _, effect := range []string{"screen", "charge", "ship"} {
				call := callID{id, fmt.Sprint(effect, " ", in.Round)}
				h := effects[call]
				if h == nil && effect == "screen" && in.Coupon == "" { // the old code may have begun this round
					continue
				}
				require.NotNil(t, h, "%v was lost", call)
				require.Len(t, h.keys, 1, "%v was repeated", call)
				require.Equal(t, map[string]string{fmt.Sprint(in): attemptSucceeded}, h.attempts, call)
				attemptsByCode[oldCode] += h.returned[oldCode]
				attemptsByCode[newCode] += h.returned[newCode]
				delete(effects, call)
			}
		}
	}
	require.Empty(t, slices.Collect(maps.Keys(effects)), "unexpected effects")
	t.Logf("%d runs made %d effects, in %d attempts by the old code and %d by the new", len(d.runs), total,
		attemptsByCode[oldCode], attemptsByCode[newCode])
	t.Logf("the old code blocked at least %d runs and children for the added field, and %d for the added step",
		len(d.blocked[blockedByField]), len(d.blocked[blockedByVersion]))
}

// requireScreened checks whether the first round of each run has had the added step.
func (d *deployScenario) requireScreened(runs []newPurchase, want bool) {
	for _, in := range runs {
		require.Equal(d.t, want, d.fleet.journal.calls[callID{purchaseID(in.Cents), "screen 0"}] != nil, "%+v", in)
	}
}
