package mongostoretest_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// newProxiedPurse returns a proxy, and a collection behind it that holds one purse with a balance of 10.
func newProxiedPurse(t *testing.T) (*mongostoretest.Weather, *mongo.Collection) {
	t.Helper()
	_, db := mongostoretest.Database(t)
	weather := mongostoretest.BadWeather(t)
	purses := weather.Client().Database(db).Collection("purses")
	_, err := purses.InsertOne(t.Context(), bson.D{{Key: "_id", Value: "p"}, {Key: "balance", Value: 10}, {Key: "paid", Value: bson.A{}}})
	require.NoError(t, err)
	return weather, purses
}

// pay subtracts 1 for an order and retries on network errors. If idempotent is true, the update skips an
// order that is already paid.
func pay(ctx context.Context, purses *mongo.Collection, order string, idempotent bool) error {
	purse := bson.D{{Key: "_id", Value: "p"}}
	if idempotent {
		purse = append(purse, bson.E{Key: "paid", Value: bson.D{{Key: "$ne", Value: order}}})
	}
	for {
		_, err := purses.UpdateOne(ctx, purse, bson.D{
			{Key: "$inc", Value: bson.D{{Key: "balance", Value: -1}}},
			{Key: "$push", Value: bson.D{{Key: "paid", Value: order}}},
		})
		if !mongo.IsNetworkError(err) {
			return err
		}
	}
}

func readBalance(t *testing.T, purses *mongo.Collection) int {
	t.Helper()
	var purse struct{ Balance int }
	require.NoError(t, purses.FindOne(t.Context(), bson.D{}).Decode(&purse))
	return purse.Balance
}

func TestLoseReplyExposesNonIdempotentRetry(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	weather.LoseReply()
	require.NoError(t, pay(t.Context(), purses, "careless", false))
	require.Equal(t, 8, readBalance(t, purses))
	weather.LoseReply()
	require.NoError(t, pay(t.Context(), purses, "careful", true))
	require.Equal(t, 7, readBalance(t, purses))
}

func TestLoseEveryDropsEveryNthReply(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	weather.LoseEvery(3)
	var failed []int
	for i := 1; i <= 7; i++ {
		_, err := purses.InsertOne(t.Context(), bson.D{{Key: "_id", Value: i}})
		if err != nil {
			require.True(t, mongo.IsNetworkError(err), "%v", err)
			failed = append(failed, i)
		}
	}
	require.Equal(t, []int{3, 6}, failed)
	weather.Clear()
	_, err := purses.InsertMany(t.Context(), []any{bson.D{}, bson.D{}})
	require.NoError(t, err)
	n, err := purses.CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1+7+2, n, "writes are applied although their replies are lost")
}

func TestLoseReplyDropsTransactionCommitReply(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	var hello struct{ SetName string }
	require.NoError(t, purses.Database().RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Decode(&hello))
	if hello.SetName == "" {
		t.Skip("the configured server does not support transactions")
	}
	session, err := purses.Database().Client().StartSession()
	require.NoError(t, err)
	defer session.EndSession(t.Context())
	weather.LoseReply()
	runs := 0
	_, err = session.WithTransaction(t.Context(), func(ctx context.Context) (any, error) {
		runs++
		return nil, pay(ctx, purses, "order", false)
	})
	require.NoError(t, err, "the driver retries the commit")
	require.Equal(t, 1, runs)
	require.Equal(t, 9, readBalance(t, purses))
}

func TestSlowDownDelaysReplies(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	weather.SlowDown(80 * time.Millisecond)
	began := time.Now()
	readBalance(t, purses)
	require.GreaterOrEqual(t, time.Since(began), 80*time.Millisecond)
}

func TestCutAndCloseForBreakConnections(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	weather.SlowDown(time.Hour)
	answer := make(chan error)
	go func() {
		_, err := purses.InsertOne(t.Context(), bson.D{})
		answer <- err
	}()
	require.Eventually(t, func() bool { return weather.DelayedReplies() > 0 }, mongotest.Timeout, time.Millisecond)
	weather.Cut()
	err := <-answer
	require.True(t, mongo.IsNetworkError(err), "%v", err)
	weather.Clear()
	require.Equal(t, 10, readBalance(t, purses))

	weather.CloseFor(time.Hour)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	require.Error(t, purses.FindOne(ctx, bson.D{}).Err())
	weather.CloseFor(100 * time.Millisecond)
	require.Equal(t, 10, readBalance(t, purses), "the driver waits until the outage ends")
}

func TestWeatherURIConnectsThroughProxy(t *testing.T) {
	t.Parallel()
	weather, purses := newProxiedPurse(t)
	client, err := mongo.Connect(options.Client().ApplyURI(weather.URI()))
	require.NoError(t, err)
	defer func() { require.NoError(t, client.Disconnect(t.Context())) }()
	weather.LoseReply()
	_, err = client.Database(purses.Database().Name()).Collection("c").InsertOne(t.Context(), bson.D{})
	require.True(t, mongo.IsNetworkError(err), "%v", err)
}

func TestLoseReplyWithoutWriteFailsTest(t *testing.T) {
	t.Parallel()
	var rec *recorder
	t.Run("Inner", func(t *testing.T) {
		rec = &recorder{TB: t}
		mongostoretest.BadWeather(rec).LoseReply()
	})
	require.Contains(t, rec.output, "no reply was dropped: 0 writes went")
}
