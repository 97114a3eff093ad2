package flow_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// The role is the one that docs/privileges.md#privileges gives for an application. It cannot create indexes.
func TestEngineWorksWithApplicationRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	node := mongotest.Start(t, mongotest.Options{Args: []string{"--auth"}}).Node(0)
	createUser := func(creator *mongo.Client, name string) *mongo.Client {
		user := bson.D{{Key: "createUser", Value: name}, {Key: "pwd", Value: "secret"}, {Key: "roles", Value: bson.A{name}}}
		require.NoError(t, creator.Database("admin").RunCommand(t.Context(), user).Err())
		return mongotest.Connect(t, strings.Replace(node.URI(), "mongodb://", "mongodb://"+name+":secret@", 1)+"&authSource=admin")
	}
	root := createUser(node.Client(), "root")
	var privileges bson.A
	for _, name := range []string{"flow_executions", "flow_checkpoints", "flow_counters", "flow_bell"} {
		privileges = append(privileges, bson.M{
			"resource": bson.M{"db": "shop", "collection": name}, "actions": bson.A{"find", "insert", "update", "remove"},
		})
	}
	role := bson.D{{Key: "createRole", Value: "app"}, {Key: "privileges", Value: privileges}, {Key: "roles", Value: bson.A{}}}
	require.NoError(t, root.Database("admin").RunCommand(t.Context(), role).Err())
	f := &fixture{t: t, client: root, db: "shop", clock: new(mongostoretest.Clock)}
	require.NoError(t, f.engine(flow.Options{}).Setup(t.Context()))

	f.client = createUser(root, "app")
	e := f.engine(flow.Options{Retention: time.Hour})
	double := flow.Register(e, "double", func(c *flow.Context, n int) (int, error) {
		return flow.Step(c, "double", func(context.Context) (int, error) { return 2 * n, nil })
	})
	require.Error(t, e.Setup(t.Context()))
	run := start(f, double, "run-1", 21)
	f.drain(e)
	require.Equal(t, 42, result(f, run))

	f.clock.Advance(2 * time.Hour)
	f.drain(e)
	_, err := e.Describe(t.Context(), "run-1")
	require.ErrorIs(t, err, mongostore.ErrNotFound)
	left, err := root.Database("shop").Collection("flow_checkpoints").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.Zero(t, left)
}

// The engines have the role of docs/privileges.md#privileges on a replica set. The root user only calls Setup.
func TestDocumentedRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	server, role := mongotest.StartWithAuth(t), mongotest.DocumentedRole(t)
	for name, test := range map[string]func(*testing.T, *fixture){
		"Calls": testEveryCallWithRole, "Controls": testEveryControlWithRole, "ScheduleAndRetention": testScheduleAndRetentionWithRole,
		"Repairs": repairWithRole,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := &fixture{t: t, server: server, clock: new(mongostoretest.Clock)}
			f.client, f.db = server.Database(t)
			require.NoError(t, f.engine(flow.Options{}).Setup(t.Context()))
			f.client = mongotest.Connect(t, server.UserURI(t, f.db, role.Flow, role.Actions))
			test(t, f)
		})
	}
}

func testEveryCallWithRole(t *testing.T, f *fixture) {
	e := f.engine(flow.Options{})
	child := flow.Register(e, "child", func(c *flow.Context, n int) (int, error) {
		return flow.Transaction(c, "book", func(context.Context) (int, error) { return n, nil })
	})
	parent := flow.Register(e, "parent", func(c *flow.Context, isContinued bool) (string, error) {
		if isContinued {
			c.SetState(flow.Now(c, "continued"))
			_ = flow.Answer(c, "ping", 0, func(n int) int { return n })
			return flow.WaitForSignal[string](c, "go", 0)
		}
		c.SetLabel("customer", "ada")
		err := flow.ForEach(c, []string{"a", "b", "c"}, 2, func(c *flow.Context, i int, id string) error {
			_, err := flow.RunChild(c, child, id, i)
			return err
		})
		if err == nil {
			err = flow.Sleep(c, "pause", time.Minute)
		}
		if err != nil {
			return "", err
		}
		return "", flow.ContinueAsNew(true)
	})
	run := start(f, parent, "run", false)
	f.clock.RunFor(t, time.Hour, e)
	f.run(e)
	for range 2 {
		require.NoError(t, e.Ask(f.ctx(), "run", "ping", 1, "request", nil))
	}
	require.NoError(t, e.Signal(f.ctx(), "run", "go", "done", "key"))
	require.Equal(t, "done", result(f, run))
}

func testEveryControlWithRole(t *testing.T, f *fixture) {
	e, isFixed := f.engine(flow.Options{}), false
	job := flow.Register(e, "job", func(c *flow.Context, shouldFail bool) (int, error) {
		if !shouldFail {
			return flow.WaitForSignal[int](c, "go", 0)
		}
		return flow.Step(c, "charge", func(context.Context) (int, error) {
			if !isFixed {
				return 0, mongostore.Permanent(errors.New("declined"))
			}
			return 1, nil
		})
	})
	resumed := start(f, job, "resumed", true)
	start(f, job, "cancelled", false)
	start(f, job, "terminated", false)
	f.drain(e)
	isFixed = true
	require.NoError(t, errors.Join(e.Resume(f.ctx(), "resumed"), e.Cancel(f.ctx(), "cancelled"), e.Terminate(f.ctx(), "terminated", "test")))
	f.drain(e)
	require.Equal(t, 1, result(f, resumed))
	for _, id := range []string{"resumed", "cancelled", "terminated"} {
		require.NoError(t, e.Delete(f.ctx(), id))
	}
}

func testScheduleAndRetentionWithRole(t *testing.T, f *fixture) {
	e := f.engine(flow.Options{Retention: time.Minute})
	var ids []string
	job := flow.Register(e, "job", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "work", func(context.Context) error { ids = append(ids, c.RunID()); return nil })
	})
	job.Schedule("daily", func(after time.Time) time.Time { return after.Truncate(24 * time.Hour).Add(24 * time.Hour) },
		func(time.Time) int { return 0 })
	f.clock.RunFor(t, 49*time.Hour, e)
	require.GreaterOrEqual(t, len(ids), 2)
	_, err := e.Describe(f.ctx(), ids[0])
	require.ErrorIs(t, err, mongostore.ErrNotFound)
}
