package flow

import (
	"context"
	"log/slog"
	"strings"
	"sync"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Logger returns Config.Logger with the run's ID as the attribute "run". The logger writes each line once, although the function is
// replayed: it is silent in dry runs, and while the branch repeats code that has already run. It stores nothing, so a deploy may add or
// remove lines anywhere. A crash, a panic, a shutdown or a repair such as Engine.Resume may repeat a line.
//
// In a branch of Parallel, ForEach or Map, call Logger on that branch's Context. Logger is allowed in steps, where every attempt writes its
// lines. The logger is safe for concurrent use.
//
// A line that follows the result of a child, or begins an item of a Map, is formatted and written when the function reaches its next step
// or wait, starts a child, or returns. Child.Wait does not count. At the end of a branch, such a line thus appears once all branches have
// returned.
func (c *Context) Logger() *slog.Logger {
	return slog.New(replayHandler{c, c.activation.cfg.Logger.Handler()}).With("run", c.RunID())
}

// logMode says what happens to the lines of a branch. After Parallel or Map, the highest mode of the branches applies.
type logMode int

const (
	logNothing logMode = iota // an earlier activation has executed this code
	logAtOnce
	// logIfNextCallIsNew holds lines back as undecided, and writes them only if no activation has reached the branch's next call before. It
	// applies if the previous call does not show whether an earlier activation has executed the code after it. For example, a child stores
	// its result itself, and the parent does not record that it has read that result.
	logIfNextCallIsNew
)

// branchLog decides which lines of a branch are written. Steps may log from other goroutines, so it has a lock.
type branchLog struct {
	mu        sync.Mutex
	mode      logMode
	undecided []func() // each writes a line that was logged in the mode logIfNextCallIsNew
}

// logModeAfter returns the mode for the code that follows a call. cp is the checkpoint that the call had when the branch reached it.
func (a *activation) logModeAfter(cp *checkpoint) logMode {
	switch {
	case cp == nil:
		return logAtOnce
	case cp.Resolved: // an operator has stored cp
		return logIfNextCallIsNew
	}
	return a.logModeInReplay()
}

// logModeInReplay returns the mode for workflow code that an earlier activation has reached. After a crash or a panic, that activation may
// not have written all the lines.
func (a *activation) logModeInReplay() logMode {
	if !a.clean.beganClean || strings.HasPrefix(a.initial.Blocked.Error, "panic: ") {
		return logIfNextCallIsNew
	}
	return logNothing
}

// logModeAtStart returns the mode for the code before the function's first call.
func (a *activation) logModeAtStart() logMode {
	if a.history.Count()+len(a.initial.Calls) == 0 {
		return logAtOnce
	}
	return a.logModeInReplay()
}

// noteCallForLog writes the undecided lines if no activation has reached the named call before, and otherwise drops them. Do not call it
// for Version or Now, which a deploy may add in the middle of code that has already run.
func (c *Context) noteCallForLog(name string, cp *checkpoint) {
	for _, write := range c.log.takeUndecided() {
		_, hasState := c.activation.initial.Calls[name]
		if cp == nil && !hasState && runformat.ParseCall(name).Resumes == 0 {
			write()
		}
	}
	c.log.setMode(c.activation.logModeAfter(cp))
}

func (l *branchLog) currentMode() logMode {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mode
}

func (l *branchLog) setMode(mode logMode) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mode = mode
}

func (l *branchLog) addUndecided(lines ...func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.undecided = append(l.undecided, lines...)
}

func (l *branchLog) takeUndecided() []func() {
	l.mu.Lock()
	defer l.mu.Unlock()
	lines := l.undecided
	l.undecided = nil
	return lines
}

func (l *branchLog) writeUndecided() {
	for _, write := range l.takeUndecided() {
		write()
	}
}

// inherit prepares the log of a new branch. The first branch takes the parent's undecided lines, so that its first call decides on them.
func (l *branchLog) inherit(parent *branchLog) {
	l.setMode(parent.currentMode())
	l.addUndecided(parent.takeUndecided()...)
}

// join continues the log after the branches have returned.
func (l *branchLog) join(branches []*Context) {
	mode := logNothing
	for _, branch := range branches {
		mode = max(mode, branch.log.currentMode())
		l.addUndecided(branch.log.takeUndecided()...)
	}
	l.setMode(mode)
}

// replayHandler passes the lines of a branch to the user's handler, as the branch's mode allows.
type replayHandler struct {
	branch *Context
	next   slog.Handler
}

func (h replayHandler) mode() logMode {
	c := h.branch
	// The function's deferred calls run each time that its branch stops, and must not log each time.
	if c.activation.isDryRun() || c.stopped.Load() {
		return logNothing
	}
	// During a call, the line usually comes from a step. It can also come from a branch that uses its parent's logger. The mode of that branch
	// is unknown, and a repeated line is better than a lost one.
	if c.inCall.Load() {
		return logAtOnce
	}
	return c.log.currentMode()
}

func (h replayHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return h.mode() != logNothing && h.next.Enabled(ctx, level)
}

func (h replayHandler) Handle(ctx context.Context, record slog.Record) error {
	switch h.mode() {
	case logAtOnce:
		return h.next.Handle(ctx, record)
	case logIfNextCallIsNew:
		record = record.Clone()
		h.branch.log.addUndecided(func() { _ = h.next.Handle(ctx, record) }) // slog.Logger ignores this error too
	case logNothing:
	}
	return nil
}

func (h replayHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return replayHandler{h.branch, h.next.WithAttrs(attrs)}
}

func (h replayHandler) WithGroup(name string) slog.Handler {
	return replayHandler{h.branch, h.next.WithGroup(name)}
}
