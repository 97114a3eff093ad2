package flowmodel

import (
	"context"
	"slices"
	"strings"
	"sync"

	"go.mongodb.org/mongo-driver/v2/event"
)

// stallPoint is a place at which an engine can stall.
type stallPoint string

const (
	nowhere       stallPoint = ""
	inStep        stallPoint = "in a step"
	inTransaction stallPoint = "in a transaction, before its first write"
	beforeRead    stallPoint = "before it reads checkpoints"
	beforeWrite   stallPoint = "before a write"
	beforeChild   stallPoint = "before it creates a child"
	afterChild    stallPoint = "before it stores the start of a child"

	inDo           stallPoint = "in an action"
	inUndo         stallPoint = "in an undo"
	beforeRecord   stallPoint = "before it records an action"
	beforeKeep     stallPoint = "before it stores a Keep"
	beforeDecision stallPoint = "before it commits a run that is undoing"
)

// gate stalls an engine as a paused process would: while it is closed, no step returns and no command is sent. It
// closes only between transactions, because their locks would block the other engines in real time.
type gate struct {
	mu      sync.Mutex
	changed *sync.Cond

	point    stallPoint
	skip     int // arrivals at point that pass before the gate closes
	onClose  func()
	isClosed bool

	functions    int              // workflow functions in progress
	commands     map[int64]string // in flight, by request ID; the value is the session of a transaction
	transactions map[string]bool  // open, by session
}

func newGate() *gate {
	g := &gate{commands: map[int64]string{}, transactions: map[string]bool{}}
	g.changed = sync.NewCond(&g.mu)
	return g
}

// arm makes the gate close, once, at point.
func (g *gate) arm(point stallPoint, skip int, onClose func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.point, g.skip, g.onClose = point, skip, onClose
}

func (g *gate) open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.point, g.isClosed = nowhere, false
	g.changed.Broadcast()
}

// pass waits until the gate is open, and reports whether it had to wait.
func (g *gate) pass(point stallPoint) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.passLocked(point)
}

func (g *gate) passLocked(point stallPoint) (waited bool) {
	if point != nowhere && point == g.point {
		if g.skip--; g.skip < 0 {
			for g.point = nowhere; len(g.transactions) > 0; {
				g.changed.Wait()
			}
			g.isClosed = true
			g.onClose()
		}
	}
	for waited = g.isClosed; g.isClosed; {
		g.changed.Wait()
	}
	return waited
}

// awaitSilence waits until the engine behind a closed gate cannot change the database any more.
func (g *gate) awaitSilence() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for len(g.commands) > 0 {
		g.changed.Wait()
	}
}

func (g *gate) enterFunction() (leave func()) {
	add := func(n int) {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.functions += n
	}
	add(1)
	return func() { add(-1) }
}

func (g *gate) monitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) { g.beginCommand(e) },
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			g.endCommand(e.RequestID, strings.HasSuffix(e.CommandName, "Transaction"))
		},
		Failed: func(_ context.Context, e *event.CommandFailedEvent) { g.endCommand(e.RequestID, true) },
	}
}

// textsOfWrites has a text that the command contains, for each point that precedes a write.
var textsOfWrites = map[stallPoint]string{
	beforeWrite: "", beforeChild: "parent_id", afterChild: `"attached"` + "\x00",
	beforeRecord: "action action", beforeKeep: "keep action", beforeDecision: "undoing",
}

var writeCommands = []string{"insert", "update", "delete", "findAndModify", "bulkWrite"}

func (g *gate) beginCommand(e *event.CommandStartedEvent) {
	g.mu.Lock()
	defer g.mu.Unlock()
	var transaction string
	if _, err := e.Command.LookupErr("autocommit"); err == nil {
		transaction = string(e.Command.Lookup("lsid").Value)
	}
	point := nowhere
	if g.point == beforeRead && g.functions == 0 && readsCheckpointsOfRun(e) {
		point = beforeRead
	}
	text, isAtWrite := textsOfWrites[g.point]
	if isAtWrite && transaction == "" && slices.Contains(writeCommands, e.CommandName) && strings.Contains(string(e.Command), text) {
		point = g.point
	}
	g.passLocked(point)
	if g.commands[e.RequestID] = transaction; transaction != "" {
		g.transactions[transaction] = true
	}
}

func (g *gate) endCommand(request int64, endsTransaction bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if endsTransaction {
		delete(g.transactions, g.commands[request])
	}
	delete(g.commands, request)
	g.changed.Broadcast()
}

// readsCheckpointsOfRun excludes the scan for old checkpoints, which names no run.
func readsCheckpointsOfRun(e *event.CommandStartedEvent) bool {
	collection, _ := e.Command.Index(0).Value().StringValueOK()
	isRead := e.CommandName == "find" || e.CommandName == "aggregate" || e.CommandName == "count"
	return isRead && collection == "flow_checkpoints" && strings.Contains(string(e.Command), "_id.run")
}
