package outbox

import (
	"time"

	"github.com/execstore/mongostore/internal/hello"
)

// SetPace says by which clock a Store does what it does once in a while, so that a test
// sees the same commands on a slow machine. Call it before the Store is used.
func (s *Store) SetPace(now func() time.Time) { s.pace = now }

// WasAborted is how the error of a commit is judged.
var WasAborted = wasAborted

// TakeForRouter lets a Store believe that its server is a mongos.
func (s *Store) TakeForRouter() { s.server.Store(&hello.Server{Router: true, Sessions: true}) }

// StopPollingWhenIdle leaves only notifications to wake an idle Bus. Call it before Run.
func (b *Bus) StopPollingWhenIdle() { b.minIdlePause = time.Hour }
