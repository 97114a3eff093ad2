package runquery

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

func TestRetryAndResumeVerdicts(t *testing.T) {
	for run, want := range map[Condition]struct{ resume, retry, retryWithOptions Verdict }{
		{Status: "WAITING"}:                                          {SkipHealthy, SkipHealthy, SkipHealthy},
		{Status: "DONE"}:                                             {SkipFinished, SkipFinished, SkipFinished},
		{Status: "DONE", IsDeadLettered: true}:                       {Requeue, SkipDeadLettered, SkipDeadLettered},
		{Status: "DONE", IsRetrying: true}:                           {EndBackoff, EndBackoff, EndBackoff}, // the status is damaged
		{Status: "FAILED"}:                                           {SkipFinished, SkipFinished, SkipFinished},
		{Status: "FAILED", MayReopen: true}:                          {Reopen, SkipFailed, SkipFailed},
		{Status: "RETRYING", IsRetrying: true}:                       {EndBackoff, EndBackoff, EndBackoff},
		{Status: "RETRYING", IsRetrying: true, IsBlocked: true}:      {Unblock, EndBackoff, EndBackoff},
		{Status: "RUNNING", IsRetrying: true}:                        {EndBackoff, EndBackoff, EndBackoff},
		{Status: "WAITING", IsRetrying: true}:                        {SkipWaitingForSlot, SkipWaitingForSlot, SkipWaitingForSlot},
		{Status: "RETRYING", IsRetrying: true, IsPaused: true}:       {EndBackoff, EndBackoff, SkipPaused},
		{Status: "RETRYING", IsRetrying: true, IsDeadLettered: true}: {Requeue, SkipDeadLettered, Requeue},
		{Status: "RUNNING", IsRetrying: true, IsDeadLettered: true}:  {Requeue, SkipDeadLettered, SkipDeadLettered},
	} {
		require.Equal(t, want.resume, ResumeVerdict(run), "%+v", run)
		require.Equal(t, want.retry, RetryVerdict(run, RetryOptions{}), "%+v", run)
		require.Equal(t, want.retryWithOptions, RetryVerdict(run, RetryOptions{SkipPaused: true, RequeueBackoff: true}), "%+v", run)
	}
}

func TestAListedRunThatIsRetryingIsRetriedDespiteADamagedStatus(t *testing.T) {
	for _, status := range []string{"DONE", "FAILED", "CANCELLED"} {
		run := Row{Summary: mongostore.Summary{Status: status}, Failure: &Failure{}}
		require.Equal(t, EndBackoff, RetryVerdict(run.Condition(), RetryOptions{}), status)
	}
}

func TestRepairVerdict(t *testing.T) {
	const waiting, held = `{"limit":"a","state":"waiting"}`, `{"limit":"b","state":"begun"}`
	states, all, commits := bson.M{"states": 1}, bson.M{"states": 1, "limit": 1}, TicketRepair{Commits: true}
	for name, c := range map[string]struct {
		status, tickets string
		indexed         bson.M
		wasRepaired     bool
		deadLetters     int
		want            TicketRepair
	}{
		"no tickets":     {"WAITING", "", nil, true, 0, TicketRepair{}},
		"running":        {"RUNNING", held, nil, true, 0, TicketRepair{}},
		"indexed":        {"WAITING", waiting, all, false, 0, TicketRepair{}},
		"indexed holder": {"WAITING", held, states, false, 0, TicketRepair{}},
		"just repaired":  {"WAITING", waiting, all, true, 0, commits},
		"lost its place": {"WAITING", waiting + "," + held, states, false, 0, commits},
		"lost its slots": {"WAITING", held + "," + held, nil, false, 0, TicketRepair{Commits: true, LimitsToRepair: []string{"b"}}},
		"dead-lettered":  {"WAITING", waiting, nil, false, 1, TicketRepair{NeedsResume: true}},
	} {
		run := &mongostore.Inspection{Data: []byte(`{"tickets":[` + c.tickets + `]}`), Dead: make([]mongostore.DeadLetter, c.deadLetters)}
		run.Summary.Status = c.status
		doc := rawbson.MustMarshal(rawbson.Op("tickets", c.indexed))
		require.Equal(t, c.want, RepairVerdict(run, doc.Lookup("tickets"), c.wasRepaired), name)
	}
}
