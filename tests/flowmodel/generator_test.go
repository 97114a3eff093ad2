package flowmodel

import (
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

type kind string

const (
	kindStep        kind = "step"
	kindTransaction kind = "transaction"
	kindCharge      kind = "charge" // a step that the workflow refunds after an error
	kindSleep       kind = "sleep"
	kindWait        kind = "wait"
	kindParallel    kind = "parallel"
	kindLoop        kind = "loop" // a ForEach of loopItems steps
	kindChild       kind = "child"
)

const (
	codeVersions = 3               // deploys cycle through them
	fixedVersion = -1              // see scenario.hasFix
	longestWait  = 3 * time.Minute // short, because each hour costs a purge in every engine
	loopItems    = 104
	largeResult  = 6 << 10 // three of them make an engine cache the history
	// The names of calls that only some versions have, and of refunds, begin with these.
	optionalPrefix, refundPrefix = "optional-", "refund-"
)

// workflow is a generated workflow function.
type workflow struct {
	index  int
	calls  []*call
	rounds int // it continues as new until it has run so often
	// isResumable makes the function return the errors of steps and children without refunding, so that Resume applies.
	isResumable bool
}

// call is one statement of a workflow.
type call struct {
	kind     kind
	name     string
	absentIn [codeVersions]bool

	// A step first fails transientFailures times, and then permanentFailures times for good.
	transientFailures, permanentFailures int
	resultBytes                          int
	ignoresCancel                        bool
	ignoresFailure                       bool // the function continues after a *StepError or ErrTimeout
	tickets                              [codeVersions]flow.Ticket

	duration   time.Duration // of a sleep, or the timeout of a wait
	signal     string
	checkpoint string // the name of a wait in a Description

	branches [][]*call
	child    *workflow
}

func (c *call) isOptional() bool { return strings.HasPrefix(c.name, optionalPrefix) }

// storedName returns the argument of HasCall for an optional call.
func (c *call) storedName() string {
	switch c.kind {
	case kindWait:
		return c.checkpoint
	case kindSleep:
		return "sleep " + c.name
	}
	return "step " + c.name
}

// program is all the code of a scenario.
type program struct {
	workflows []*workflow // by index; includes the children
	roots     []*workflow
	calls     map[string]*call // by name

	limits map[string]flow.Limit
	// deploysOnlyTickets keeps the calls of the first version, so that the invariants make no exception for deploys.
	deploysOnlyTickets bool
}

func (p program) signalNames() (names []string) {
	for _, c := range p.calls {
		if c.signal != "" {
			names = append(names, c.signal)
		}
	}
	return append(names, sharedSignal)
}

type generator struct {
	dice
	theme
	program
}

func generateProgram(d dice, th theme) program {
	g := &generator{dice: d, theme: th, program: program{calls: map[string]*call{}}}
	g.roots = []*workflow{g.generateWorkflow(0), g.generateWorkflow(0)}
	if th.hasLongHistories && g.chance(40) {
		first := g.roots[0]
		first.calls, first.rounds = append([]*call{g.newCall(kindLoop, "")}, first.calls...), 1
	}
	if th.hasLimits {
		g.generateLimits()
	}
	return g.program
}

func (g *generator) generateWorkflow(depth int) *workflow {
	w := &workflow{index: len(g.workflows), rounds: pick(g.dice, 1, 1, 1, 2), isResumable: g.chance(30 + 3*g.broken)}
	g.workflows = append(g.workflows, w)
	length := 2 + g.IntN(3)
	if depth > 0 {
		length = 1 + g.IntN(2)
	}
	w.calls = g.generateCalls(length, depth)
	if depth == 0 && g.opening != nil {
		w.calls = append(g.opening(g), w.calls[1:]...)
	}
	if g.chance(80 - g.stalls) { // a run that waits gives the operations a target
		w.calls = append(w.calls, g.generateCall(kindSleep, "", depth))
	}
	// Waits share a signal name only outside branches and in all versions, because they are matched by number.
	shared := 0
	for _, c := range w.calls {
		if c.kind == kindWait && !c.isOptional() {
			shared++
			c.signal, c.checkpoint = sharedSignal, fmt.Sprintf("signal %s#%d", sharedSignal, shared)
		}
	}
	return w
}

const sharedSignal = "shared"

func (g *generator) generateSteps() []*call {
	return []*call{g.generateStep(kindStep, ""), g.generateStep(kindCharge, ""), g.generateStep(kindTransaction, "")}
}

// generateWaitingOrder returns a charge and a sleep. Deploys add and remove calls before the charge.
func (g *generator) generateWaitingOrder() []*call {
	return []*call{g.generateOptionalCall(), g.generateAddedStep(), g.generateStep(kindCharge, ""), g.generateCall(kindSleep, "", 0)}
}

// generateSlowChild returns a child beside a short sleep. If a deploy adds the broken step, the parent is blocked when the
// sleep ends, and so before its child has finished.
func (g *generator) generateSlowChild() []*call {
	broken, child := g.generateAddedStep().failOnce(), g.generateCall(kindChild, "", 1)
	short, long, both := g.newCall(kindSleep, ""), g.newCall(kindSleep, ""), g.newCall(kindParallel, "")
	short.duration, long.duration = time.Minute, longestWait
	child.child.calls = append([]*call{long}, child.child.calls...)
	both.branches = [][]*call{{broken, child}, {short}}
	return []*call{both}
}

// generateFailures returns a step and a child that both fail until Resume.
func (g *generator) generateFailures() []*call {
	step, child := g.generateStep(kindStep, "").failOnce(), g.generateCall(kindChild, "", 1)
	child.child.calls = append([]*call{g.generateStep(kindStep, "").failOnce()}, child.child.calls...)
	both := g.newCall(kindParallel, "")
	both.branches = [][]*call{{step}, {child}}
	return []*call{both}
}

func (c *call) failOnce() *call {
	c.transientFailures, c.permanentFailures, c.ignoresFailure = 0, 1, false
	return c
}

// generateAddedStep returns a step that the first deploy adds.
func (g *generator) generateAddedStep() *call {
	c := g.generateStep(kindStep, optionalPrefix)
	c.absentIn = [...]bool{true, false, g.chance(50)}
	return c
}

func (g *generator) generateCalls(n, depth int) (calls []*call) {
	for range n {
		for i := 0; i < 2 && g.chance(g.optional>>i); i++ {
			calls = append(calls, g.generateOptionalCall())
		}
		k := pickWeighted(g.dice, defaultCallWeights, g.theme.calls)
		if depth >= 2 && (k == kindParallel || k == kindChild) {
			k = kindStep
		}
		calls = append(calls, g.generateCall(k, "", depth))
	}
	return calls
}

// generateOptionalCall returns a call that deploys add and remove. It is never a charge, which nothing could refund
// after its removal.
func (g *generator) generateOptionalCall() *call {
	c := g.generateCall(pick(g.dice, kindStep, kindStep, kindStep, kindTransaction, kindSleep, kindSleep, kindWait), optionalPrefix, 0)
	c.absentIn = pick(g.dice, [...]bool{true, false, false}, [...]bool{true, false, true}, [...]bool{true, true, false}, [...]bool{false, true, true})
	c.ignoresFailure = c.kind == kindWait
	return c
}

func (g *generator) newCall(k kind, prefix string) *call {
	c := &call{kind: k, name: fmt.Sprintf("%s%s%d", prefix, k, len(g.program.calls))}
	g.program.calls[c.name] = c
	return c
}

func (g *generator) generateCall(k kind, prefix string, depth int) *call {
	if k == kindStep || k == kindTransaction || k == kindCharge {
		return g.generateStep(k, prefix)
	}
	c := g.newCall(k, prefix)
	switch k {
	case kindSleep:
		c.duration = pick(g.dice, 20*time.Second, time.Minute, longestWait)
	case kindWait:
		c.duration, c.ignoresFailure = pick(g.dice, 0, 20*time.Second, time.Minute, longestWait), g.chance(60)
		c.signal, c.checkpoint = c.name, "signal "+c.name+"#1"
	case kindParallel:
		for range 2 + g.IntN(2) {
			c.branches = append(c.branches, g.generateCalls(1+g.IntN(2), depth+1))
		}
	case kindChild:
		c.child, c.ignoresFailure = g.generateWorkflow(depth+1), g.chance(15)
	}
	return c
}

func (g *generator) generateStep(k kind, prefix string) *call {
	c := g.newCall(k, prefix)
	c.ignoresCancel = g.chance(15) || k == kindCharge && g.chance(40)
	if g.chance(12) {
		c.transientFailures = 1 + g.IntN(2)
	}
	if g.chance(g.broken) {
		c.permanentFailures, c.ignoresFailure = pick(g.dice, 1, 1, 2), g.chance(15)
	}
	if g.hasLongHistories {
		c.resultBytes = largeResult
	}
	return c
}

func (p program) String() string {
	var b strings.Builder
	if p.limits != nil {
		fmt.Fprintf(&b, "  limits %v; deploys change only tickets: %t\n", p.limits, p.deploysOnlyTickets)
	}
	for _, w := range p.workflows {
		fmt.Fprintf(&b, "  workflow %d: %d rounds, resumable %t\n", w.index, w.rounds, w.isResumable)
		writeCalls(&b, w.calls, "    ")
	}
	return b.String()
}

func writeCalls(b *strings.Builder, calls []*call, indent string) {
	for _, c := range calls {
		fmt.Fprintf(b, "%s%s\n", indent, c)
		for _, branch := range c.branches {
			fmt.Fprintf(b, "%s  branch\n", indent)
			writeCalls(b, branch, indent+"    ")
		}
	}
}

func (c *call) String() string {
	parts := []string{c.name}
	addIf := func(applies bool, format string, args ...any) {
		if applies {
			parts = append(parts, fmt.Sprintf(format, args...))
		}
	}
	for version, isAbsent := range c.absentIn {
		addIf(isAbsent, "not in v%d", version)
	}
	addIf(c.signal != "", "%s", c.checkpoint)
	addIf(c.duration > 0, "%v", c.duration)
	addIf(c.transientFailures > 0, "%d transient failures", c.transientFailures)
	addIf(c.permanentFailures > 0, "%d permanent failures", c.permanentFailures)
	addIf(c.resultBytes > 0, "%d bytes", c.resultBytes)
	addIf(c.ignoresCancel, "IgnoreCancel")
	addIf(c.ignoresFailure, "failure ignored")
	addIf(c.tickets != [codeVersions]flow.Ticket{}, "tickets %v", c.tickets)
	if c.child != nil {
		parts = append(parts, fmt.Sprint("workflow ", c.child.index))
	}
	return strings.Join(parts, ", ")
}
