package main

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// checkedWrites is the number of writes of which checkRoundTrip takes the fastest.
const checkedWrites = 30

// checkReplicatedWrites returns an error unless the server's durable writes wait for another member.
func checkReplicatedWrites(ctx context.Context, name string, s server) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	uri, err := s.recreateDatabase(ctx, "peers_check")
	if err != nil {
		return err
	}
	write, disconnect, err := s.openRawWriter(ctx, uri)
	if err != nil {
		return err
	}
	defer disconnect()
	fastest, err := checkRoundTrip(ctx, write, memberRoundTrip)
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	fmt.Printf("%s: the fastest of %d durable writes took %s\n", name, checkedWrites, fastest.Round(10*time.Microsecond))
	return nil
}

// checkRoundTrip returns the time of the fastest write, and an error if that is less than roundTrip.
func checkRoundTrip(ctx context.Context, write func(context.Context) error, roundTrip time.Duration) (time.Duration, error) {
	took := make([]time.Duration, checkedWrites)
	for i := range took {
		begin := time.Now()
		if err := write(ctx); err != nil {
			return 0, err
		}
		took[i] = time.Since(begin)
	}
	fastest := slices.Min(took)
	if fastest < roundTrip {
		return fastest, fmt.Errorf("a durable write took %s, less than the round trip of %s between members", fastest, roundTrip)
	}
	return fastest, nil
}
