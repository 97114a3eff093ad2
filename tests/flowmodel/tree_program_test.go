package flowmodel

import (
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

// This file generates the workflows of TestTreeModel.

const (
	kindRead   kind = "read" // a step with MayRepeatAfterCrash and no effect
	kindMap    kind = "map"
	kindSelect kind = "select" // starts children, and selects among them and a signal
	kindAttach kind = "attach" // starts children, makes other calls, and may then wait for the children

	childLimit = "children"
)

// plan is a generated workflow function.
type plan struct {
	index, rounds int
	nodes         []*node
	// eventTimeout ends the loop in which a root first reads the signals of SignalWithStart. It is zero for a child.
	eventTimeout     time.Duration
	isResumable      bool // as in workflow
	compensatesByRun bool // after ErrCancelled, it starts a child
}

// node is one statement of a plan.
type node struct {
	kind       kind
	name       string
	minVersion int // the lowest result of Version with which the function makes the call

	transientFailures, permanentFailures int // as in call
	isInterruptible, ignoresFailure      bool
	emits                                int
	ticket                               flow.Ticket

	duration time.Duration // of a sleep, or the timeout of a Select
	limit    int           // of a Map
	branches [][]*node     // the items of a Map, the branches of a Parallel, or the calls between StartChild and Wait
	children []childSpec
	waits    int // how often the function waits for each child, apart from the winner of a Select
}

type childSpec struct {
	plan *plan
	runOptions
}

// runOptions are StartOptions with a relative time.
type runOptions struct {
	delay, timeout time.Duration
	ticket         flow.Ticket
}

func (o runOptions) at(now time.Time) flow.StartOptions {
	opts := flow.StartOptions{Timeout: o.timeout, Ticket: o.ticket}
	if o.delay != 0 {
		opts.At = now.Add(o.delay)
	}
	return opts
}

// treeProgram is all the code of a treeScenario.
type treeProgram struct {
	plans, roots []*plan
	// trivial has one step, and reader only reads the signals of SignalWithStart.
	trivial, reader *plan
	signals         []string // the names that any plan waits for
}

var defaultNodeWeights = map[kind]int{kindStep: 8, kindRead: 1, kindSleep: 3, kindParallel: 1, kindMap: 3, kindSelect: 3, kindAttach: 3}

type treeGenerator struct {
	dice
	theme
	treeProgram
	nodeCount int
}

func generateTreeProgram(d dice, th theme) treeProgram {
	g := &treeGenerator{dice: d, theme: th}
	g.signals = []string{eventSignal}
	g.trivial = g.addPlan(&plan{rounds: 1, nodes: []*node{{kind: kindStep, name: "only"}}})
	g.reader = g.addPlan(&plan{rounds: 1, eventTimeout: -1})
	g.roots = []*plan{g.generatePlan(0, 0), g.generatePlan(0, 0)}
	return g.treeProgram
}

func (g *treeGenerator) addPlan(p *plan) *plan {
	p.index, g.plans = len(g.plans), append(g.plans, p)
	return p
}

// generatePlan takes the number of ancestors, and the depth of nesting in them.
func (g *treeGenerator) generatePlan(ancestors, depth int) *plan {
	p := g.addPlan(&plan{rounds: pick(g.dice, 1, 1, 1, 2), isResumable: g.chance(30 + 2*g.broken), compensatesByRun: g.chance(25)})
	length := 1 + g.IntN(2)
	if ancestors == 0 {
		length, p.eventTimeout = length+1, pick(g.dice, -1, -1, -1, 20*time.Second)
	}
	p.nodes = g.generateNodes(length, ancestors, depth)
	if g.chance(40) {
		p.nodes = append(p.nodes, g.generateNode(kindSleep, ancestors, depth))
	}
	return p
}

func (g *treeGenerator) generateNodes(length, ancestors, depth int) (nodes []*node) {
	for range length {
		k := pickWeighted(g.dice, defaultNodeWeights, g.calls)
		if depth > 1 || depth == 1 && g.chance(50) {
			k = pick(g.dice, kindStep, kindStep, kindStep, kindStep, kindSleep, kindSleep, kindRead)
		}
		nodes = append(nodes, g.generateNode(k, ancestors, depth))
	}
	return nodes
}

func (g *treeGenerator) generateNode(k kind, ancestors, depth int) *node {
	g.nodeCount++
	n := &node{kind: k, name: fmt.Sprint(k, g.nodeCount), ignoresFailure: g.chance(25)}
	if g.chance(g.optional) {
		n.minVersion = 1 + g.IntN(codeVersions-1)
	}
	switch k {
	case kindStep:
		g.fillStep(n)
	case kindSleep:
		n.duration = pick(g.dice, 10*time.Second, time.Minute, longestWait)
	case kindMap, kindParallel:
		count := 2
		if k == kindMap {
			count, n.limit = 3+g.IntN(3), 1+g.IntN(3)
		}
		for range count {
			n.branches = append(n.branches, g.generateNodes(pick(g.dice, 1, 1, 2), ancestors, depth+1))
		}
	case kindSelect, kindAttach:
		g.signals = append(g.signals, n.name)
		n.duration, n.waits = pick(g.dice, 0, 30*time.Second, longestWait), pick(g.dice, 0, 1, 1, 2)
		n.branches = [][]*node{g.generateNodes(g.IntN(2), ancestors, depth+1)}
		for range 1 + g.IntN(2) {
			child := childSpec{g.generatePlan(ancestors+1, depth+1), pickRunOptions(g.dice, 20)}
			if g.hasLimits && ancestors == 0 {
				child.ticket = pickTicket(g.dice, childLimit, "")
			}
			n.children = append(n.children, child)
		}
	}
	return n
}

func (g *treeGenerator) fillStep(n *node) {
	n.isInterruptible, n.emits, n.transientFailures = g.chance(50), pick(g.dice, 0, 0, 1, 3), pick(g.dice, 0, 0, 0, 1)
	if g.chance(g.broken) {
		n.permanentFailures = 1
	}
	if g.hasLimits {
		n.ticket = pickTicket(g.dice, stepLimit, "", "", "")
	}
}

// pickRunOptions sets the delay and the timeout with the given probability each.
func pickRunOptions(d dice, percent int) (o runOptions) {
	if d.chance(percent) {
		o.delay = pick(d, -time.Minute, 15*time.Second, time.Minute)
	}
	if d.chance(percent) {
		o.timeout = pick(d, 15*time.Second, 70*time.Second, longestWait)
	}
	return o
}

func (p treeProgram) String() string {
	var b strings.Builder
	for _, pl := range p.plans {
		fmt.Fprintf(&b, "plan %d: rounds %d, event timeout %v, resumable %t, compensates by a run %t\n",
			pl.index, pl.rounds, pl.eventTimeout, pl.isResumable, pl.compensatesByRun)
		writeNodes(&b, pl.nodes, "  ")
	}
	return b.String()
}

func writeNodes(b *strings.Builder, nodes []*node, indent string) {
	for _, n := range nodes {
		fmt.Fprintf(b, "%s%s from v%d, ignores a failure %t", indent, n.name, n.minVersion, n.ignoresFailure)
		if n.kind == kindStep {
			fmt.Fprintf(b, ", fails %d+%d, interruptible %t, emits %d, %v\n",
				n.transientFailures, n.permanentFailures, n.isInterruptible, n.emits, n.ticket)
		} else {
			fmt.Fprintf(b, ", %v, limit %d, waits %d\n", n.duration, n.limit, n.waits)
		}
		for _, child := range n.children {
			fmt.Fprintf(b, "%s  child of plan %d, delay %v, timeout %v, %v\n", indent, child.plan.index, child.delay, child.timeout, child.ticket)
		}
		for i, branch := range n.branches {
			writeNodes(b, branch, fmt.Sprintf("%s  %d: ", indent, i))
		}
	}
}
