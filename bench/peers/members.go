package main

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// memberDelay is added to each message between two members, so a round trip takes twice as long.
const memberDelay = time.Millisecond

// runMembers measures lone workflows and latencies on a replica set of three members that are memberDelay apart.
func runMembers(ctx context.Context) error {
	set := &delayedSet{}
	defer set.stop()
	uri, err := set.start(ctx)
	if err != nil {
		return err
	}
	primary, err := connectMongo(uri)
	if err != nil {
		return err
	}
	defer primary.close()
	results, err := measureNoop(ctx, memberGroups(), mongostorePeers(primary))
	if err != nil {
		return err
	}
	results.print(membersTables...)
	return publish(func(all *Results) { all.Members = *results })
}

// delayedSet is a replica set whose members know each other only by the addresses of delaying proxies.
type delayedSet struct {
	members []*mongod.Process
	proxies []*delayProxy
}

// start returns the URI of a direct connection to the primary, which has no delay.
func (s *delayedSet) start(ctx context.Context) (uri string, err error) {
	binary, err := mongod.Sources{mongod.FromURI, mongod.FromPath, mongod.FromConda, mongod.FromDownload}.Binary(ctx)
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	var hosts []string
	for range 3 {
		member, err := mongod.Start(ctx, mongod.Config{Binary: binary, ReplicaSet: mongod.SetName, CacheGB: 1})
		if err != nil {
			return "", err
		}
		s.members = append(s.members, member)
		proxy, err := startDelayProxy(member.Addr(), memberDelay)
		if err != nil {
			return "", err
		}
		s.proxies, hosts = append(s.proxies, proxy), append(hosts, proxy.addr())
	}
	if err := mongod.InitiateAt(ctx, s.members[0].URI(), hosts...); err != nil {
		return "", err
	}
	for _, member := range s.members {
		if err := mongod.WaitMember(ctx, member.URI()); err != nil {
			return "", err
		}
	}
	primary, err := mongod.WaitPrimary(ctx, s.members...)
	return s.members[primary].URI(), err
}

func (s *delayedSet) stop() {
	for _, member := range s.members {
		member.Stop()
	}
	for _, proxy := range s.proxies {
		proxy.stop()
	}
}
